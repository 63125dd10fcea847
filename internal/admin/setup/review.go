package setup

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// reviewTable shows the owner of an existing table what the outbox is going to make of it. Such a table
// was designed for something else, usually a poller. The plan gets a sample message, the columns that
// are left out, and warnings about what may be a surprise.
func (p *Planner) reviewTable(ctx context.Context, inst *catalog.Installation) error {
	preview, warnings := rules.NewestRow(ctx, p.conn, inst, p.stream.subjects)
	p.Plan.Preview = preview
	p.addFindings(warnings)

	p.addFindings(rules.Surprises(ctx, p.conn, inst))

	if isFirstSetup := p.opts.Lifecycle == definition.Proposed; isFirstSetup {
		p.addFindings(rules.OccurredAt(inst))
	}

	use, err := describeTableUse(ctx, p.conn, inst)
	if err != nil {
		return err
	}

	p.Plan.Table = use
	p.checkOrder()

	return nil
}

// checkOrder warns if no column gives the order of insertion. A backfill or a recovery reads the table
// instead of the WAL, and could then sort the rows only by when they were last written.
func (p *Planner) checkOrder() {
	if p.Plan.Table == nil || len(p.Plan.Table.Order) > 0 {
		return
	}

	fix := rules.AsOwner("ALTER TABLE %s ADD COLUMN inserted_at timestamptz NOT NULL DEFAULT now()", catalog.SQLName(p.opts.Table))

	p.Plan.Findings.Warn(fault.CodeTableNoOrder, fix,
		"no column of %s shows the order of its rows: in a backfill or a recovery, a row that was updated follows newer ones", p.opts.Table)
}
