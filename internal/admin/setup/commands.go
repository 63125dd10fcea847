package setup

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// CreatePublication implements "publication create", one of the commands that manage a single part of an
// outbox without a full setup. It returns [ResultCreated] or [ResultExists]. An existing publication that
// would not deliver events is an error.
func CreatePublication(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (string, error) {
	inst, err := catalog.Inspect(ctx, conn, outbox)
	if err != nil {
		return "", err
	}

	if inst.Publication != nil {
		return ResultExists, rules.Installation(inst).About(fault.ComponentPublication).Fault()
	}

	if inst.Table == nil && outbox.Lifecycle == definition.Proposed {
		return "", definition.NotSetUpError(outbox)
	}

	return creationResult(createPublication(ctx, conn, inst.Outbox))
}

// ReadPublication describes the outbox's publication, and fails if it does not exist.
func ReadPublication(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*catalog.Publication, error) {
	publication, err := catalog.ReadPublication(ctx, conn, outbox.Publication)
	if err != nil || publication != nil {
		return publication, err
	}

	if outbox.Lifecycle == definition.Proposed {
		return nil, definition.NotSetUpError(outbox)
	}

	message := "publication " + outbox.Publication + " does not exist"

	return nil, fault.NewOperator(fault.CodePublicationMissing, message, outbox.Command("check"), nil)
}

// DropPublication drops the outbox's publication. A slot stays broken even if its publication is
// recreated, so this fails if another outbox shares the publication, or if the slot is being read. A dry run
// fails in the same cases, but drops nothing.
func DropPublication(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, dryRun bool) error {
	name := outbox.Publication

	others, err := definition.Others(ctx, conn, outbox)
	if err != nil {
		return err
	}

	for _, other := range others {
		if other.Publication == name {
			message := fmt.Sprintf("outbox %s also uses publication %s", other.Slot, name)

			return fault.NewOperator(fault.CodePublicationShared, message, outbox.Command("uninstall --dry-run"), nil)
		}
	}

	if _, err := ReadPublication(ctx, conn, outbox); err != nil {
		return err
	}

	info, err := slot.Read(ctx, conn, outbox.Slot)
	if err != nil {
		return err
	}

	if info.Health() == slot.Usable && info.ActivePID != nil {
		message := fmt.Sprintf("publication %s is in use: process %d is reading slot %s", name, *info.ActivePID, outbox.Slot)

		return fault.NewTransient(message, "stop its forwarders first, or remove the outbox with uninstall", nil)
	}

	if dryRun {
		return nil
	}

	if _, err := conn.Exec(ctx, fmt.Sprintf(dropPublicationSQL, pg.QuoteIdentifier(name))); err != nil {
		return explainDenial(fmt.Errorf("drop publication %s: %w", name, err))
	}

	return nil
}

// CreateSlot creates the outbox's slot, and returns [ResultCreated] or [ResultExists]. A new slot does not
// see earlier commits, so the undelivered rows are queued too: see [reconcile.CreateSlot]. A missing
// publication is an error, and so is an existing slot that cannot deliver events.
//
// PostgreSQL first waits for all transactions that have written, in any database. After
// opts.SlotTimeout, CreateSlot returns a transient error that names one of them. nats may be nil.
func CreateSlot(ctx context.Context, conn *pg.Conn, nats *stream.Client, opts Options) (string, error) {
	inst, err := catalog.Inspect(ctx, conn, opts.Outbox)
	if err != nil {
		return "", err
	}

	if inst.Slot != nil {
		return ResultExists, rules.Slot(inst).Fault()
	}

	if inst.Publication == nil {
		message := fmt.Sprintf("publication %s does not exist", opts.Publication)

		return "", fault.NewOperator(fault.CodePublicationMissing, message, opts.Command("publication create"), nil)
	}

	if err := rules.Recoverable(ctx, conn, opts.Outbox); err != nil {
		return "", err
	}

	stage, err := readStage(ctx, conn, opts.Outbox)
	if err != nil {
		return "", err
	}

	return creationResult(createSlot(ctx, conn, nats, opts, stage))
}

// CreateFirstSlot is like [CreateSlot], but does nothing if the outbox has ever had a slot.
func CreateFirstSlot(ctx context.Context, conn *pg.Conn, opts Options) error {
	if info, err := slot.Read(ctx, conn, opts.Slot); err != nil || info != nil {
		return err
	}

	state, err := ledger.New(conn, opts.Outbox).Source.State(ctx)
	if err != nil || state.Stage == ledger.StageReady {
		return err
	}

	// Nothing has been published yet, so no NATS client is needed for a comparison with the stream.
	_, err = CreateSlot(ctx, conn, nil, opts)

	return err
}
