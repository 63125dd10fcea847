package prune

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// age tells the old rows of a table by its time column.
type age struct {
	// column and cutoff are empty if the table has no time column.
	column outboxtable.Column
	cutoff string

	// These are SQL conditions on row o. A row is due if it is old or has no time, in which case only
	// the age of its receipt counts.
	hasTime, isOld, isDue string
}

// readAge fails if a time column is mapped, but unusable. Ignoring it would delete rows that it protects.
func (p *pruner) readAge(ctx context.Context) (age, error) {
	column, err := p.table.Column(decode.FieldOccurredAt)
	if fault.Is(err, fault.CodeColumnMissing) && !p.outbox.Columns.Explicit(decode.FieldOccurredAt) {
		return age{hasTime: "false", isOld: "false", isDue: "true"}, nil
	}
	if err != nil {
		return age{}, err
	}

	if err := rules.CheckTimeUnit(ctx, p.conn, p.outbox, column.Name, column.BaseType); err != nil {
		return age{}, err
	}

	cutoff := p.table.TimeBound(column, time.Now().Add(-p.Retention)).String
	isOld := fmt.Sprintf("(o.%s < %s)", column.Identifier, pg.QuoteLiteral(cutoff))

	return age{
		column:  column,
		cutoff:  cutoff,
		hasTime: fmt.Sprintf("(o.%s IS NOT NULL)", column.Identifier),
		isOld:   isOld,
		isDue:   fmt.Sprintf("(%s IS NOT FALSE)", isOld),
	}, nil
}

const hasOldRowSQL = `SELECT EXISTS (SELECT FROM {outbox} o WHERE {is_old} AND {row_filter})`

// hasOldRow scans the table unless its time has an index. That is still far cheaper than looking up each row.
func (p *pruner) hasOldRow(ctx context.Context) (found bool, err error) {
	if err := p.conn.QueryRow(ctx, p.table.SQL(hasOldRowSQL, "{is_old}", p.age.isOld)).Scan(&found); err != nil {
		return false, fmt.Errorf("read %s: %w", p.outbox.Table, err)
	}

	return found, nil
}
