package setup

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// TableUse says what becomes of the columns of a table that exists. Names are quoted where SQL requires it.
type TableUse struct {
	// Unpublished lists the columns that no message contains.
	Unpublished []string `json:"unpublished_columns"`

	// Order lists the columns by which a backfill or a recovery sorts rows.
	Order []string `json:"backfill_order"`
}

// Lines returns the description in sentences.
func (u TableUse) Lines() []string {
	const lastWrite = "when the row was last written"

	return []string{
		"columns that are not published: " + cmp.Or(strings.Join(u.Unpublished, ", "), "none"),
		"order of the backfill: " + strings.Join(append(slices.Clone(u.Order), lastWrite), ", then "),
	}
}

// describeTable previews the newest row, reports what may surprise the owner of the table, and sets p.Table unless
// a finding explains why the table cannot be described.
func (p *Plan) describeTable(ctx context.Context, inst *catalog.Installation) {
	preview, warnings := rules.NewestRow(ctx, p.conn, inst, p.stream.subjects)
	p.Preview = preview

	p.report(warnings)
	p.report(rules.Surprises(ctx, p.conn, inst))

	if p.opts.Phase == definition.Proposed {
		p.report(rules.OccurredAt(inst))
	}

	table, err := outboxtable.Describe(ctx, p.conn, inst.Outbox)
	if err != nil {
		return
	}

	p.Table = &TableUse{Unpublished: rules.UnpublishedColumns(inst), Order: []string{}}
	for _, key := range table.Keys() {
		p.Table.Order = append(p.Table.Order, key.Identifier)
	}

	if len(p.Table.Order) == 0 {
		fix := rules.AsOwner("ALTER TABLE %s ADD COLUMN inserted_at timestamptz NOT NULL DEFAULT now()", catalog.SQLName(p.opts.Table))

		p.Findings.Warn(fault.CodeTableNoOrder, fix,
			"no column of %s shows the order of its rows: in a backfill or a recovery, a row that was updated follows newer ones", p.opts.Table)
	}
}
