package setup

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// A table that exists already was designed for something else, usually a poller. This file shows its
// owner what the outbox is going to make of it, and warns of what may be a surprise.

// reviewTable sets p.Preview and p.Table, and adds the findings about an existing table.
func (p *Planner) reviewTable(ctx context.Context, inst *catalog.Installation) error {
	preview, warnings := rules.NewestRow(ctx, p.conn, inst, p.stream.subjects)
	p.Preview = preview
	p.report(warnings)

	p.reportSurprises(ctx, inst)

	use, err := describeTableUse(ctx, p.conn, inst)
	if err != nil {
		return err
	}

	p.Table = use
	p.checkOrder()

	return nil
}

func (p *Planner) reportSurprises(ctx context.Context, inst *catalog.Installation) {
	p.report(rules.Surprises(ctx, p.conn, inst))

	if p.opts.Phase == definition.Proposed {
		p.report(rules.OccurredAt(inst))
	}
}

// checkOrder warns if rows that are published from the table can be sorted only by their last write.
func (p *Planner) checkOrder() {
	if p.Table == nil || len(p.Table.Order) > 0 {
		return
	}

	fix := rules.AsOwner("ALTER TABLE %s ADD COLUMN inserted_at timestamptz NOT NULL DEFAULT now()", catalog.SQLName(p.opts.Table))

	p.Findings.Warn(fault.CodeTableNoOrder, fix,
		"no column of %s shows the order of its rows: in a backfill or a recovery, a row that was updated follows newer ones", p.opts.Table)
}
