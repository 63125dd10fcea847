package setup

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// addTableReview shows the owner of an existing table what the outbox is going to make of it. Such a table
// was designed for something else, usually a poller. The plan gets a sample message, the columns that
// are left out, and warnings about what may be a surprise.
func (p *Planner) addTableReview(ctx context.Context, inst *catalog.Installation) error {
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
	p.warnIfUnordered(use)

	return nil
}

// warnIfUnordered warns if no column gives the order of insertion. A backfill or a recovery reads the table
// instead of the WAL, and could then sort the rows only by when they were last written.
func (p *Planner) warnIfUnordered(use *TableUse) {
	if use == nil || len(use.Order) > 0 {
		return
	}

	fix := rules.AsOwner("ALTER TABLE %s ADD COLUMN inserted_at timestamptz NOT NULL DEFAULT now()", catalog.SQLName(p.opts.Table))

	p.Plan.Findings.Warn(fault.CodeTableNoOrder, fix,
		"no column of %s shows the order of its rows: a backfill or a recovery publishes an updated row after newer rows", p.opts.Table)
}

// TableUse says what becomes of the columns of a table that exists. Names are quoted where SQL requires it.
type TableUse struct {
	// Unpublished lists the columns that no message contains.
	Unpublished []string `json:"unpublished_columns"`

	// Order lists the columns by which a backfill or a recovery sorts rows.
	Order []string `json:"backfill_order"`
}

// TableNotes describes what becomes of a table that exists. The order of its rows is included only
// if this setup has rows to backfill.
func (p *Plan) TableNotes() []string {
	if p.Table == nil {
		return nil
	}

	notes := []string{"columns that are not published: " + cmp.Or(strings.Join(p.Table.Unpublished, ", "), "none")}

	isNewBackfill := func(action *Action) bool { return action.Part == PartBackfill && action.Result != ResultExists }
	if slices.ContainsFunc(p.Actions, isNewBackfill) {
		order := cmp.Or(strings.Join(p.Table.Order, ", then "), "the time of their last update")
		notes = append(notes, "the backfill sorts the existing rows by "+order)
	}

	return notes
}

// describeTableUse returns nil if the table has no column for the event ID, which [rules.Columns] has
// reported already.
func describeTableUse(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) (*TableUse, error) {
	table, err := outboxtable.Describe(ctx, conn, inst.Outbox)
	if fault.Is(err, fault.CodeColumnMissing) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	use := &TableUse{Unpublished: rules.UnpublishedColumns(inst), Order: []string{}}
	for _, key := range table.Keys() {
		use.Order = append(use.Order, key.Identifier)
	}

	return use, nil
}
