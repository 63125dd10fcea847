package prune

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// binaryMode transfers arrays in binary format, and does not keep a plan made for an empty table.
const binaryMode = pgx.QueryExecModeCacheDescribe

// row is a row of the outbox table that is due: its time is older than the retention period, or it has none.
type row struct {
	eventID string
	hasTime bool
	part    *part

	// [route.evaluate] sets the remaining fields. verdict is the best one among the receipts.
	verdict  ledger.Verdict
	isNeeded bool
	fate     fate
	receipts []receiptRef
}

func (r *row) isProven() bool {
	return r.verdict == ledger.Proven || r.verdict == ledger.ProvenIfDated && r.hasTime
}

// age tells the old rows of a table by its time column.
type age struct {
	// column and cutoff are empty if the table has no time column.
	column outboxtable.Column
	cutoff string

	// These are SQL conditions on row o.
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

	if err := outboxtable.CheckTimeUnit(ctx, p.conn, p.outbox, column.Name, column.BaseType); err != nil {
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

// Both statements use a lateral join, which the planner cannot turn into a scan.
const (
	findInTableSQL = `
		SELECT wanted.id, 0::oid, {has_time}
		FROM unnest($1::text[]) wanted (id),
		     LATERAL (SELECT * FROM {outbox} o WHERE o.{id_column} = nullif(wanted.id, '')::{id_type} AND {row_filter} OFFSET 0) o
		WHERE {is_due} AND {event_id} = wanted.id`

	findInListSQL = `
		SELECT wanted.id, partition, has_time
		FROM unnest($1::text[]) wanted (id),
		     LATERAL (SELECT * FROM pg_temp.outbox_listed l WHERE l.event_id = wanted.id OFFSET 0) l`
)

// findRows returns the due rows of some events, except for those of partitions that are not being pruned.
func (p *pruner) findRows(ctx context.Context, eventIDs []string) ([]*row, error) {
	// A replayed event can occur twice in one page.
	slices.Sort(eventIDs)
	eventIDs = slices.Compact(eventIDs)

	if p.hasTimePartitions() {
		return p.queryRows(ctx, findInListSQL, eventIDs)
	}

	statement := p.table.SQL(findInTableSQL, "{has_time}", p.age.hasTime, "{is_due}", p.age.isDue)

	rows, err := p.queryRows(ctx, statement, eventIDs)
	if !outboxtable.IsInvalidValue(err) {
		return rows, err
	}

	// Some of the IDs date from before the column's type was changed.
	hasRow, err := p.table.Existing(ctx, p.conn, eventIDs)
	if err != nil {
		return nil, err
	}

	return p.queryRows(ctx, statement, slices.Collect(maps.Keys(hasRow)))
}

func (p *pruner) queryRows(ctx context.Context, statement string, eventIDs []string) ([]*row, error) {
	var (
		rows    []*row
		eventID string
		oid     uint32
		hasTime bool
	)

	result, _ := p.conn.Query(ctx, statement, binaryMode, eventIDs) // ForEachRow returns the error.
	_, err := pgx.ForEachRow(result, []any{&eventID, &oid, &hasTime}, func() error {
		if part := p.partOf(oid); part.isPruning() {
			rows = append(rows, &row{eventID: eventID, hasTime: hasTime, part: part})
		}

		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("look up rows of %s: %w", p.outbox.Table, err)
	}

	return rows, nil
}

const hasOldRowSQL = `SELECT EXISTS (SELECT FROM {outbox} o WHERE {is_old} AND {row_filter})`

// hasOldRow scans the table unless its time has an index. That is still far cheaper than looking up each row.
func (p *pruner) hasOldRow(ctx context.Context) (found bool, err error) {
	if err := p.conn.QueryRow(ctx, p.table.SQL(hasOldRowSQL, "{is_old}", p.age.isOld)).Scan(&found); err != nil {
		return false, fmt.Errorf("read %s: %w", p.outbox.Table, err)
	}

	return found, nil
}

func eventIDsOf(rows []*row) []string {
	ids := make([]string, len(rows))
	for i, r := range rows {
		ids[i] = r.eventID
	}

	return ids
}

func filter(rows []*row, matches func(*row) bool) []*row {
	return slices.DeleteFunc(slices.Clone(rows), func(r *row) bool { return !matches(r) })
}

func setOf(ids []string) map[string]bool {
	set := make(map[string]bool, len(ids))
	for _, id := range ids {
		set[id] = true
	}

	return set
}
