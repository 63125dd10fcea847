package setup

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// planDefinition plans to store the definition: the row with the outbox's table, stream and other
// settings, which all later commands read. Until it is stored, a definition is only proposed.
func (p *Planner) planDefinition() *Action {
	if p.opts.Lifecycle != definition.Proposed {
		return existing(PartDefinition, p.opts.Slot)
	}

	return &Action{
		Part:   PartDefinition,
		Name:   p.opts.Slot,
		Result: ResultMissing,
		SQL:    definition.InsertSQL(p.opts.Outbox),
	}
}

// storeDefinition inserts the definition, and marks p.opts as stored for the steps that follow. It
// returns errExists if a concurrent setup has inserted an identical one.
func (p *Planner) storeDefinition(ctx context.Context) error {
	proposed := p.opts.Outbox

	_, err := p.conn.Exec(ctx, definition.InsertSQL(proposed))
	if err != nil && !isDuplicate(err) {
		return explainDenial(fmt.Errorf("store the definition of outbox %s: %w", proposed.Slot, err))
	}

	// A concurrent setup may have stored this outbox with other settings, or another with this source.
	if err != nil {
		stored, readErr := definition.Reload(ctx, p.conn, proposed)
		if fault.IsTransient(readErr) {
			return readErr
		}
		if readErr != nil || len(definition.Differences(proposed, stored)) > 0 {
			return fault.NewUsage("a concurrent setup has stored a conflicting definition", "compare the settings of both commands")
		}

		err = errExists
	}

	p.opts.Lifecycle = definition.Stored

	return err
}
