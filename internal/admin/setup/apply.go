package setup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Apply creates the missing parts, and calls report for each of the actions in order. It changes nothing if
// [Plan.Fault] returns an error.
func (p *Planner) Apply(ctx context.Context, report func(Action)) error {
	if err := p.Plan.Fault(); err != nil {
		return err
	}

	if err := p.applySteps(ctx, report); err != nil {
		return err
	}

	if err := p.applyGrants(ctx); err != nil {
		return err
	}

	// Inspect the result by planning again: some checks need all parts to exist, and a concurrent setup
	// may have used other options.
	after, err := NewPlanner(ctx, p.conn, p.nats, p.opts)
	if err != nil {
		return err
	}

	// An event trigger may have enabled row-level security on the new table.
	for _, warning := range after.Plan.Findings.Warnings() {
		if warning.Code == fault.CodeTableRowSecurity && !slices.Contains(p.Plan.Findings, warning) {
			p.Plan.Findings.Append(warning)
		}
	}

	isStreamOmitted := p.stream.action == nil
	if err := after.Plan.Findings.Fault(); err != nil || isStreamOmitted {
		return err
	}

	return RecordStream(ctx, p.conn, p.nats, p.opts.Outbox)
}

func (p *Planner) applySteps(ctx context.Context, report func(Action)) error {
	// Only an attempt shows whether NATS accepts the stream, as when the account requires --max-bytes. It goes
	// first, so that a rejection leaves nothing behind in PostgreSQL. The loop then only reports it.
	streamStep := slices.Index(p.steps, p.stream.action)
	if streamStep >= 0 {
		if err := p.applyAction(ctx, p.stream.action); err != nil {
			return err
		}
	}

	for i, action := range p.steps {
		if err := p.applyAction(ctx, action); err != nil {
			// If a migration fails, the user still has to learn that the stream exists by now.
			if i < streamStep {
				report(*p.stream.action)
			}

			return err
		}

		if slices.Contains(p.Plan.Actions, action) {
			report(*action)
		}
	}

	return nil
}

// applyAction creates the part if it is missing, and updates action.Result.
func (p *Planner) applyAction(ctx context.Context, action *Action) (err error) {
	if action.Result != ResultMissing {
		return nil
	}

	switch action.Part {
	case PartTables:
		err = Migrate(ctx, p.conn, p.migrations)
	case PartArchive:
		err = createArchive(ctx, p.conn, p.opts.Outbox)
	case PartPublication:
		err = createPublication(ctx, p.conn, p.opts.Outbox)
	case PartStream:
		err = p.createStream(ctx, action)
	case PartDefinition:
		err = p.storeDefinition(ctx)
	case PartBackfill:
		action.Rows, err = p.recordBackfill(ctx)
	case PartSlot:
		// Unlike p.opts, p.Plan.opts still show whether the outbox was defined before this setup.
		err = createSlot(ctx, p.conn, p.nats, p.Plan.opts, p.prior.stage)
	default:
		err = fmt.Errorf("setup cannot create a part of kind %s", action.Part)
	}

	action.Result, err = creationResult(err)

	return err
}

// errExists means that a concurrent setup has created a part since it was found missing.
var errExists = errors.New("created concurrently")

// creationResult converts the error of an attempt to create a part into an Action.Result. Losing the
// race against a concurrent setup is not an error.
func creationResult(err error) (string, error) {
	switch {
	case err == nil:
		return ResultCreated, nil
	case errors.Is(err, errExists), isDuplicate(err):
		return ResultExists, nil
	default:
		return ResultMissing, err
	}
}

// isDuplicate reports whether a concurrent setup created the object first. If its transaction was
// still open, the conflict surfaces in a unique index of the catalog.
func isDuplicate(err error) bool {
	state := pg.SQLState(err)

	return state == pgerrcode.DuplicateObject || state == pgerrcode.UniqueViolation
}
