package setup

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

const (
	defaultSlotTimeout = 30 * time.Second

	// failoverVersion is the first version of PostgreSQL that has failover slots.
	failoverVersion = 17
)

// The function is qualified because a printed plan runs under the user's search_path.
const (
	createSlotSQL         = `SELECT pg_catalog.pg_create_logical_replication_slot(%s, 'pgoutput')`
	createFailoverSlotSQL = `SELECT pg_catalog.pg_create_logical_replication_slot(%s, 'pgoutput', failover => true)`
)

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

	_, err = CreateSlot(ctx, conn, nil, opts)

	return err
}

func (p *Planner) planSlot(inst *catalog.Installation) *Action {
	if inst.Slot != nil {
		return existing(PartSlot, p.opts.Slot)
	}

	action := &Action{Part: PartSlot, Name: p.opts.Slot, Result: ResultMissing}

	// A slot that is created by SQL would miss the existing rows.
	if p.hasRows || p.stage == ledger.StageReady {
		action.SQL = "-- Only outbox-cdc can create a slot that begins with the undelivered rows.\n"

		return action
	}

	template := createSlotSQL
	if !p.opts.NoFailover && inst.Server.MajorVersion >= failoverVersion {
		template = createFailoverSlotSQL
	}

	action.SQL = fmt.Sprintf(template, pg.QuoteLiteral(p.opts.Slot)) + ";\n"

	return action
}

// createSlot returns errExists if another process has created the slot first.
func createSlot(ctx context.Context, conn *pg.Conn, nats *stream.Client, opts Options, stage ledger.SetupStage) error {
	// If the outbox has had a slot before, this database may have been restored from a backup, which a
	// comparison with the stream reveals. A new outbox has no history to compare.
	var reader ledger.Stream

	if nats != nil && stage == ledger.StageReady {
		if info, err := nats.StreamStatus(ctx, opts.Stream); err == nil && info.Exists {
			reader = nats.Reader(opts.Stream)
		}
	}

	result, err := reconcile.CreateSlot(ctx, conn, reader, opts.Outbox, reconcile.SlotOptions{
		Timeout:    cmp.Or(opts.SlotTimeout, defaultSlotTimeout),
		NoFailover: opts.NoFailover,
		Log:        opts.Log,
	})
	if err == nil && !result.Replaced {
		return errExists
	}

	return err
}
