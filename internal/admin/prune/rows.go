package prune

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/jackc/pgx/v5"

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

	// [evidence.evaluate] sets the remaining fields. verdict is the best one among the receipts that
	// name the row. isNeeded means that its event is owed, in a gap or a dead letter.
	verdict  ledger.Proof
	isNeeded bool
	action   action
	receipts []int64
}

// Both statements return the event ID, the partition and whether the row has a time, for the due rows
// among the events $1. OFFSET 0 keeps the planner from turning the lateral join, one lookup per
// event, into a scan.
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

// The following code decides which rows prune may delete. A row has to be due, proven delivered, and not
// needed. The ledger gives the verdict on each receipt: see
// [ledger.Proof].

// action is what becomes of a row in this run.
type action uint8

const (
	// keep means that the row is needed or unproven, which is worth a warning.
	keep action = iota

	// wait means that a receipt is not old enough yet.
	wait

	// remove means that the row may be deleted.
	remove
)

// actionFor returns the action of a due row.
func actionFor(r *row) action {
	switch {
	case r.isNeeded:
		// A replay, for instance, reads the row again although it has been delivered before.
		return keep
	case r.isProven():
		return remove
	case r.verdict >= ledger.TooYoung:
		return wait
	default:
		// The row may be the only copy of its event.
		return keep
	}
}

// isProven reports whether the receipts allow the deletion. A row that a backfill has skipped today
// has a young receipt, but can go if its own time shows that it is old.
func (r *row) isProven() bool {
	return r.verdict == ledger.Proven || r.verdict == ledger.ProvenIfDated && r.hasTime
}
