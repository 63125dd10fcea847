package ledger

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// An outbox is often set up on a table that has rows already. None of them has a receipt, yet a
// poller may have published them all. They count as missed only once an operator has chosen a
// backfill, and the phase records whether that has happened.

// Phase is how far the setup of a source has got.
type Phase string

const (
	// PhaseNew means that no command has decided about the rows that predate the outbox. A row without a
	// receipt may be one that another program has published long ago.
	PhaseNew Phase = "new"

	// PhaseBackfillChosen means that every row without a receipt is to be published.
	PhaseBackfillChosen Phase = "backfill-chosen"

	// PhaseReady means that the source has also had a slot.
	PhaseReady Phase = "ready"
)

// RequireBackfill fails if the table has rows, and no backfill has decided about those that predate setup.
func (p Phase) RequireBackfill(outbox definition.Outbox, hasRows bool) error {
	if p != PhaseNew || !hasRows {
		return nil
	}

	message := fmt.Sprintf("table %s already has rows: choose which of them to publish "+
		"with --backfill all, --backfill none or --backfill-where SQL", outbox.Table)

	// Without a choice, setup changes nothing, and suggests one.
	return fault.NewOperator(fault.CodeBackfillMissing, message, outbox.Command("setup"), nil)
}
