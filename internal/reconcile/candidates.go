package reconcile

import (
	"context"
	"fmt"
	"iter"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// kind is how a row has become a candidate.
type kind string

const (
	// found rows were selected by this comparison.
	found kind = "found"

	// reported rows belong to the gap that an earlier comparison has left to an operator.
	reported kind = "reported"

	// deleted rows were reported, and no longer exist.
	deleted kind = "deleted"

	// unchosen rows were found, but do not match the condition of a backfill.
	unchosen kind = "unchosen"
)

// candidatePageSize is the number of candidates that a statement handles at a time.
const candidatePageSize = 10_000

// candidates is an ordered list of event IDs of any length. It lives in a temporary table, which is
// created only if there is an ID to store, so that the audit of an idle outbox writes no WAL.
type candidates struct {
	conn     *pg.Conn
	hasTable bool

	// last is the highest value that the column n has had.
	last   int64
	counts map[kind]int64
}

func newCandidates(conn *pg.Conn) *candidates {
	return &candidates{conn: conn, counts: map[kind]int64{}}
}

// count returns the number of candidates of some kinds.
func (cs *candidates) count(kinds ...kind) (total int64) {
	for _, k := range kinds {
		total += cs.counts[k]
	}

	return total
}

func (cs *candidates) isEmpty() bool {
	return cs.count(found, reported) == 0
}

const createCandidatesSQL = `
	DROP TABLE IF EXISTS pg_temp.outbox_candidate;
	CREATE TEMPORARY TABLE outbox_candidate (n bigint PRIMARY KEY, kind text NOT NULL, event_id text NOT NULL)`

func (cs *candidates) createTable(ctx context.Context) error {
	if cs.hasTable {
		return nil
	}

	cs.hasTable = true

	return exec(ctx, cs.conn, "create temporary table", createCandidatesSQL)
}

// add appends event IDs.
func (cs *candidates) add(ctx context.Context, k kind, ids []string) error {
	if len(ids) == 0 {
		return nil
	}

	if err := cs.createTable(ctx); err != nil {
		return err
	}

	rows := pgx.CopyFromSlice(len(ids), func(i int) ([]any, error) {
		return []any{cs.last + int64(i) + 1, string(k), ids[i]}, nil
	})

	if _, err := cs.conn.CopyFrom(ctx, pgx.Identifier{"pg_temp", "outbox_candidate"}, []string{"n", "kind", "event_id"}, rows); err != nil {
		return fmt.Errorf("list candidates: %w", err)
	}

	cs.last += int64(len(ids))
	cs.counts[k] += int64(len(ids))

	return nil
}

const countCandidatesSQL = `SELECT kind, count(*), max(n) FROM pg_temp.outbox_candidate GROUP BY kind`

// modify runs a statement that changes pg_temp.outbox_candidate as a whole, and returns the number of
// rows affected.
func (cs *candidates) modify(ctx context.Context, statement string, args ...any) (int64, error) {
	if err := cs.createTable(ctx); err != nil {
		return 0, err
	}
	if err := exec(ctx, cs.conn, "analyze candidates", "ANALYZE pg_temp.outbox_candidate"); err != nil {
		return 0, err
	}

	result, err := cs.conn.Exec(ctx, statement, args...)
	if err != nil {
		return 0, fmt.Errorf("compare event IDs: %w", err)
	}

	totals, err := collect[struct {
		Kind        kind
		Count, Last int64
	}](ctx, cs.conn, countCandidatesSQL)
	if err != nil {
		return 0, fmt.Errorf("count candidates: %w", err)
	}

	clear(cs.counts)

	for _, total := range totals {
		cs.counts[total.Kind] = total.Count
		cs.last = max(cs.last, total.Last)
	}

	return result.RowsAffected(), nil
}

type candidate struct {
	N       int64
	Kind    kind
	EventID string
}

const candidatePageSQL = `
	SELECT n, kind, event_id
	FROM pg_temp.outbox_candidate
	WHERE n > $1::bigint AND n <= $2::bigint
	ORDER BY n`

// pages yields the candidates of some kinds in order.
func (cs *candidates) pages(ctx context.Context, kinds []kind) iter.Seq2[[]candidate, error] {
	return func(yield func([]candidate, error) bool) {
		for after := int64(0); after < cs.last && cs.count(kinds...) > 0; after += candidatePageSize {
			page, err := collect[candidate](ctx, cs.conn, candidatePageSQL, after, after+candidatePageSize)
			if err != nil {
				yield(nil, fmt.Errorf("read candidates: %w", err))
				return
			}

			page = slices.DeleteFunc(page, func(c candidate) bool { return !slices.Contains(kinds, c.Kind) })
			if len(page) > 0 && !yield(page, nil) {
				return
			}
		}
	}
}

// ids yields the event IDs of some kinds in order.
func (cs *candidates) ids(ctx context.Context, kinds ...kind) receipt.IDs {
	return func(yield func([]string, error) bool) {
		for page, err := range cs.pages(ctx, kinds) {
			if !yield(eventIDs(page), err) {
				return
			}
		}
	}
}

func eventIDs(page []candidate) []string {
	ids := make([]string, len(page))
	for i, c := range page {
		ids[i] = c.EventID
	}

	return ids
}

// ruleOut removes the candidates of some kinds that are among the IDs, and returns their number. It does
// not read the IDs if there are no such candidates.
func (cs *candidates) ruleOut(ctx context.Context, ids receipt.IDs, kinds ...kind) (removed int64, err error) {
	if cs.count(kinds...) == 0 {
		return 0, nil
	}

	before := cs.count(kinds...)

	for set, err := range receipt.Sets(ids) {
		if err != nil {
			return 0, err
		}
		if err := cs.ruleOutSet(ctx, set, kinds...); err != nil {
			return 0, err
		}
	}

	return before - cs.count(kinds...), nil
}

// These statements repeat the range of the page, so that the planner uses the index.
const (
	removeCandidatesSQL = `
		DELETE FROM pg_temp.outbox_candidate
		WHERE n BETWEEN $1::bigint AND $2::bigint AND n = ANY ($3::bigint[])`

	markDeletedSQL = `
		UPDATE pg_temp.outbox_candidate
		SET kind = 'deleted'
		WHERE n BETWEEN $1::bigint AND $2::bigint AND n = ANY ($3::bigint[])`
)

func (cs *candidates) ruleOutSet(ctx context.Context, set *receipt.IDSet, kinds ...kind) error {
	if set.IsEmpty() {
		return nil
	}

	for page, err := range cs.pages(ctx, kinds) {
		if err != nil {
			return err
		}

		members := slices.DeleteFunc(page, func(c candidate) bool { return !set.Contains(c.EventID) })
		if err := cs.takeFromKinds(ctx, removeCandidatesSQL, members); err != nil {
			return err
		}
	}

	return nil
}

// markDeleted changes the kind of the reported candidates whose rows are gone.
func (cs *candidates) markDeleted(ctx context.Context, findRows receipt.RowFinder) error {
	for page, err := range cs.pages(ctx, []kind{reported}) {
		if err != nil {
			return err
		}

		hasRow, err := findRows(ctx, eventIDs(page))
		if err != nil {
			return err
		}

		gone := slices.DeleteFunc(page, func(c candidate) bool { return hasRow[c.EventID] })
		if err := cs.takeFromKinds(ctx, markDeletedSQL, gone); err != nil {
			return err
		}

		cs.counts[deleted] += int64(len(gone))
	}

	return nil
}

// takeFromKinds runs a statement after which some candidates of a page no longer have their kind.
func (cs *candidates) takeFromKinds(ctx context.Context, statement string, taken []candidate) error {
	if len(taken) == 0 {
		return nil
	}

	numbers := make([]int64, len(taken))
	for i, c := range taken {
		numbers[i] = c.N
		cs.counts[c.Kind]--
	}

	return exec(ctx, cs.conn, "compare event IDs", statement, numbers[0], numbers[len(numbers)-1], numbers)
}

// sortCandidatesSQL renumbers the candidates after $1. Those whose rows have just been deleted come last,
// and the leader reports them as lost.
const sortCandidatesSQL = `
	WITH unsorted AS (
		DELETE FROM pg_temp.outbox_candidate WHERE kind <> 'deleted' RETURNING kind, event_id
	)
	INSERT INTO pg_temp.outbox_candidate
	SELECT $1::bigint + row_number() OVER (ORDER BY {order}), unsorted.kind, unsorted.event_id
	FROM unsorted
	LEFT JOIN {outbox} o ON o.{id_column} = unsorted.event_id::{id_type}`

// sort puts the oldest rows first.
func (cs *candidates) sort(ctx context.Context, table outboxtable.Table) error {
	_, err := cs.modify(ctx, table.SQL(sortCandidatesSQL), cs.last)

	return err
}
