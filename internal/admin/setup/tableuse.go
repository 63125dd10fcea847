package setup

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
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
