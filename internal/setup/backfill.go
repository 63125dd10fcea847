package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// Backfill chooses the existing rows that the first setup publishes. It is [BackfillAll],
// [BackfillNone], or a Boolean SQL expression such as "sent_at IS NULL". The other rows count as
// delivered from then on. The zero value makes no choice, which is an error if the table has rows.
type Backfill string

// The backfills that need no SQL.
const (
	BackfillAll  Backfill = "true"
	BackfillNone Backfill = "false"
)

// sourceHistory is what the receipts show of earlier setups and forwarders.
type sourceHistory struct {
	hasBackfill  bool
	isSetUp      bool
	hasPublished bool
}

// readHistory also adopts the source name of an earlier leader.
func (p *Plan) readHistory(ctx context.Context) (history sourceHistory, err error) {
	p.opts.Outbox, err = receipt.ResolveSource(ctx, p.conn, p.opts.Outbox)
	if err != nil {
		return history, ignoreMissingTable(err)
	}

	ledger := receipt.NewLedger(p.conn, p.opts.Outbox)

	newest, err := ledger.Latest(ctx, math.MaxInt64, math.MaxInt64)
	if err != nil {
		return history, ignoreMissingTable(err)
	}
	history.isSetUp = newest.Number > 0
	history.hasPublished = newest.Mark.Sequence > 0

	history.hasBackfill, err = ledger.HasBackfill(ctx)

	return history, err
}

func ignoreMissingTable(err error) error {
	if pg.SQLState(err) == pgerrcode.UndefinedTable {
		return nil
	}

	return err
}

// planBackfill plans the decision about existing rows, and reports whether a new slot is to begin
// with the rows that have no receipt. Once events have been published, that is left to recover.
func (p *Plan) planBackfill(ctx context.Context, inst *catalog.Installation) (fillsSlot bool, err error) {
	history, err := p.readHistory(ctx)
	if err != nil {
		return false, err
	}

	if !history.hasBackfill && inst.Table != nil {
		hasRows, err := p.hasRows(ctx)
		if err != nil {
			return false, err
		}

		// The rows are not old if a concurrent setup has finished before they were written.
		if history, err = p.readHistory(ctx); err != nil {
			return false, err
		}
		p.hasOldRows = hasRows && !history.hasBackfill
	}

	if !history.hasBackfill {
		return !history.hasPublished, p.planFirstBackfill(ctx, inst)
	}

	p.hasBackfill = true

	hasChoice := p.opts.Backfill != ""
	if hasChoice {
		p.add(existing(PartBackfill, p.opts.Table.String()))
	}

	// The first setup may have been interrupted, or may have omitted the slot.
	continuesFirstSetup := hasChoice || !history.isSetUp

	return continuesFirstSetup && !history.hasPublished, nil
}

const hasRowsSQL = `SELECT EXISTS (SELECT FROM %s)`

func (p *Plan) hasRows(ctx context.Context) (exists bool, err error) {
	if err := p.conn.QueryRow(ctx, fmt.Sprintf(hasRowsSQL, p.opts.Table.Sanitize())).Scan(&exists); err != nil {
		return false, fmt.Errorf("read %s: %w", p.opts.Table, err)
	}

	return exists, nil
}

func (p *Plan) planFirstBackfill(ctx context.Context, inst *catalog.Installation) error {
	if inst.Table == nil {
		p.planEmptyBackfill()
		return nil
	}

	table, err := outboxtable.Describe(ctx, p.conn, p.opts.Outbox)
	if err != nil {
		return err
	}

	if p.opts.Backfill == "" && p.hasOldRows {
		return p.requireBackfill(ctx, inst)
	}

	// Evaluating the condition now reveals a mistake in it before anything is changed.
	chosen, err := outboxtable.NewCondition(ctx, p.conn, string(cmp.Or(p.opts.Backfill, BackfillAll)))
	if err != nil {
		return err
	}

	matching, err := chosen.Count(ctx, p.conn, table)
	if err != nil {
		return explainConditionError(err)
	}

	if !p.hasOldRows {
		p.planEmptyBackfill()
		return nil
	}

	action := p.backfillAction(p.opts.Backfill)
	action.SQL = fmt.Sprintf("-- Rows that match the backfill: %d. Only outbox-cdc setup can record it and create the slot.\n", matching)
	p.add(action)

	return nil
}

// planEmptyBackfill plans a step that is not worth reporting. Rows that arrive in the meantime
// are new, so all of them are published.
func (p *Plan) planEmptyBackfill() {
	p.steps = append(p.steps, p.backfillAction(BackfillAll))
}

func (p *Plan) backfillAction(backfill Backfill) *Action {
	action := &Action{Part: PartBackfill, Name: p.opts.Table.String(), Result: ResultMissing}

	action.create = func(ctx context.Context) error {
		chosen, err := outboxtable.NewCondition(ctx, p.conn, string(backfill))
		if err != nil {
			return err
		}

		rows, err := reconcile.Backfill(ctx, p.conn, p.opts.Outbox, chosen, p.opts.Log)
		if err != nil {
			return err
		}
		if rows == nil {
			return errExists
		}

		action.Rows = rows

		return nil
	}

	return action
}

// explainConditionError blames the condition for any error of the server that a retry would not fix.
func explainConditionError(err error) error {
	rejection, ok := errors.AsType[*pgconn.PgError](err)
	if !ok {
		return err
	}

	// These are transient elsewhere. Here they mean a placeholder such as $1, or a side effect.
	isMistake := rejection.Code == pgerrcode.ProtocolViolation || rejection.Code == pgerrcode.ReadOnlySQLTransaction
	if !isMistake && fault.Classify(err).Class == fault.Transient {
		return err
	}

	return fault.NewUsage("--backfill-where: "+rejection.Message,
		"write one Boolean expression such as 'sent_at IS NULL', and qualify other tables and functions with their schema")
}
