package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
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

// ParseBackfill combines the values of --backfill and --backfill-where, either of which may be empty.
func ParseBackfill(rows, condition string) (Backfill, error) {
	switch {
	case rows != "" && condition != "":
		return "", fault.NewUsage("--backfill and --backfill-where are mutually exclusive", "remove one of them")
	case rows == "":
		return Backfill(condition), nil
	case rows == "all":
		return BackfillAll, nil
	case rows == "none":
		return BackfillNone, nil
	default:
		return "", fault.NewUsage("--backfill must be all or none",
			"decide whether to publish the existing rows (all) or to skip them (none); to choose rows by a condition, use --backfill-where")
	}
}

// priorState is what a setup finds before it changes anything. A [Backfill] has to be chosen only if the
// table has rows and no earlier setup has recorded a choice.
type priorState struct {
	// stage is how far earlier setups have got.
	stage   ledger.SetupStage
	hasRows bool
}

func readStage(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (ledger.SetupStage, error) {
	state, err := ledger.New(conn, outbox).Source.State(ctx)
	if pg.SQLState(err) == pgerrcode.UndefinedTable {
		return ledger.StageNew, nil
	}

	return state.Stage, err
}

const hasRowsSQL = `SELECT EXISTS (SELECT FROM %s)`

// readPriorState reads whether the table has rows, and how far earlier setups have got.
func (p *Planner) readPriorState(ctx context.Context, inst *catalog.Installation) (prior priorState, err error) {
	// The rows are read first. If a concurrent setup finishes and a producer inserts a row in
	// between, the opposite order would see a new outbox with rows, and demand a backfill.
	if inst.Table != nil {
		query := fmt.Sprintf(hasRowsSQL, p.opts.Table.Sanitize())
		if err := p.conn.QueryRow(ctx, query).Scan(&prior.hasRows); err != nil {
			return prior, fmt.Errorf("read %s: %w", p.opts.Table, err)
		}
	}

	prior.stage, err = readStage(ctx, p.conn, p.opts.Outbox)

	return prior, err
}

// planBackfill plans the decision about existing rows, unless an earlier setup has made it.
func (p *Planner) planBackfill(ctx context.Context, inst *catalog.Installation) error {
	if p.prior.stage == ledger.StageNew {
		return p.planFirstBackfill(ctx, inst)
	}

	if p.opts.Backfill != "" {
		p.add(existing(PartBackfill, p.opts.Table.String()))
	}

	return nil
}

func (p *Planner) planFirstBackfill(ctx context.Context, inst *catalog.Installation) error {
	action := &Action{Part: PartBackfill, Name: p.opts.Table.String(), Result: ResultMissing}
	p.steps = append(p.steps, action)

	if inst.Table == nil {
		return nil
	}

	table, err := outboxtable.Describe(ctx, p.conn, p.opts.Outbox)
	if err != nil {
		return err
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

	// The backfill of an empty table is recorded too, but is not shown to the user.
	if !p.prior.hasRows {
		return nil
	}

	action.SQL = fmt.Sprintf("-- Rows that match the backfill: %d. Only outbox-cdc setup can record it.\n", matching)
	p.Plan.Actions = append(p.Plan.Actions, action)

	return nil
}

// recordBackfill stores which of the existing rows the forwarder is to publish.
func (p *Planner) recordBackfill(ctx context.Context) (*reconcile.BackfillResult, error) {
	backfill := p.opts.Backfill

	// If the table was empty when the plan was made, any row in it now is new, and must be published.
	if !p.prior.hasRows {
		backfill = BackfillAll
	}

	chosen, err := outboxtable.NewCondition(ctx, p.conn, string(backfill))
	if err != nil {
		return nil, err
	}

	rows, err := reconcile.Backfill(ctx, p.conn, p.opts.Outbox, chosen, p.opts.Log)
	if err != nil {
		return nil, err
	}
	if rows == nil {
		return nil, errExists
	}

	return rows, nil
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

	hint := "write one Boolean expression such as 'sent_at IS NULL', and qualify other tables and functions with their schema"
	if rejection.Code == pgerrcode.UndefinedColumn {
		hint = `check the name; one with capital letters needs double quotes, as in --backfill-where '"SentAt" IS NULL'`
	}

	return fault.NewUsage("--backfill-where: "+rejection.Message, hint)
}
