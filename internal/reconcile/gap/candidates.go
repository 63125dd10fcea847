package gap

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// candidates are the event IDs of the rows that may be undelivered. A comparison of the table with the
// delivery records starts with many, and rules them out step by step.
//
// There can be millions, so they live in a temporary table. It is created by the first call of modify,
// so that the audit of an idle outbox writes no WAL.
type candidates struct {
	conn     *pg.Conn
	hasTable bool
	counts   map[Kind]int64
}

// Kind is how a row has become a candidate.
type Kind string

const (
	// Found rows were selected by this comparison.
	Found Kind = "found"

	// Reported rows belong to the gap that an earlier comparison has left to an operator.
	Reported Kind = "reported"

	// Older rows were found in a part of the table that an earlier audit has checked.
	Older Kind = "older"

	// deleted rows were reported, and no longer exist.
	deleted Kind = "deleted"

	// Unchosen rows were found, but do not match the condition of a backfill.
	Unchosen Kind = "unchosen"
)

func newCandidates(conn *pg.Conn) *candidates {
	return &candidates{conn: conn, counts: map[Kind]int64{}}
}

// count returns the number of candidates of some kinds.
func (cs *candidates) count(kinds ...Kind) (total int64) {
	for _, k := range kinds {
		total += cs.counts[k]
	}

	return total
}

// isEmpty reports whether there are no found or reported candidates. Other kinds do not count.
func (cs *candidates) isEmpty() bool {
	return cs.count(Found, Reported) == 0
}

const (
	// The column n orders the candidates, oldest row first.
	createCandidatesSQL = `
		DROP TABLE IF EXISTS pg_temp.outbox_candidate;
		CREATE TEMPORARY TABLE outbox_candidate (n bigint NOT NULL, kind text NOT NULL, event_id text NOT NULL)`

	countCandidatesSQL = `
		SELECT coalesce(jsonb_object_agg(kind, count), '{}')
		FROM (SELECT kind, count(*) FROM pg_temp.outbox_candidate GROUP BY kind) total`
)

// modify runs a statement that changes pg_temp.outbox_candidate, and returns the number of rows affected.
func (cs *candidates) modify(ctx context.Context, statement string, args ...any) (int64, error) {
	if !cs.hasTable {
		if err := pg.Exec(ctx, cs.conn, "create temporary table", createCandidatesSQL); err != nil {
			return 0, err
		}

		cs.hasTable = true
	}

	affected, err := outboxtable.Join(ctx, cs.conn, statement, args)
	if err != nil {
		return 0, fmt.Errorf("compare event IDs: %w", err)
	}

	clear(cs.counts)

	if err := cs.conn.QueryRow(ctx, countCandidatesSQL).Scan(&cs.counts); err != nil {
		return 0, fmt.Errorf("count candidates: %w", err)
	}

	return affected, pg.Exec(ctx, cs.conn, "analyze candidates", "ANALYZE pg_temp.outbox_candidate")
}

// isOfKind returns the condition for some kinds.
func isOfKind(kinds []Kind) string {
	names := make([]string, len(kinds))
	for i, k := range kinds {
		names[i] = string(k)
	}

	return "kind = ANY ('{" + strings.Join(names, ",") + "}')"
}

const (
	candidateIDsSQL   = `SELECT event_id FROM pg_temp.outbox_candidate WHERE %s ORDER BY n`
	candidateRangeSQL = `SELECT event_id FROM pg_temp.outbox_candidate WHERE %s AND n >= %d AND n < %d ORDER BY n`

	ruleOutSQL = `
		DELETE FROM pg_temp.outbox_candidate c
		USING (%s) event
		WHERE event.event_id = c.event_id AND %s`
)

// ids returns the event IDs of some kinds in order.
func (cs *candidates) ids(kinds ...Kind) eventid.Query {
	// There may be no table.
	if cs.count(kinds...) == 0 {
		return eventid.None
	}

	return eventid.Query(fmt.Sprintf(candidateIDsSQL, isOfKind(kinds)))
}

// idsInRange is like ids for the candidates whose n is at least first and less than end. There must be a table.
func (cs *candidates) idsInRange(first, end int64, kinds ...Kind) eventid.Query {
	return eventid.Query(fmt.Sprintf(candidateRangeSQL, isOfKind(kinds), first, end))
}

// ruleOut removes the candidates of some kinds that are among the IDs, and returns their number.
func (cs *candidates) ruleOut(ctx context.Context, ids eventid.Query, kinds ...Kind) (int64, error) {
	if cs.count(kinds...) == 0 || ids == eventid.None {
		return 0, nil
	}

	return cs.modify(ctx, fmt.Sprintf(ruleOutSQL, ids, isOfKind(kinds)))
}

// ruleOutListed removes the found and reported candidates that are in a list.
func (cs *candidates) ruleOutListed(ctx context.Context, list eventList) error {
	_, err := cs.ruleOut(ctx, list.ids(), Found, Reported)

	return err
}

// eventList is a temporary table of events that have been read from the slot or the stream, so that
// PostgreSQL can join them. The zero value is empty, and has no table.
type eventList struct {
	table string
	count int64
}

const createEventListSQL = `
	DROP TABLE IF EXISTS pg_temp.%[1]s;
	CREATE TEMPORARY TABLE %[1]s (n bigint, event_id text, commit_lsn bigint)`

// listEvents replaces a temporary table with the events that read visits. After an error the list is empty.
func listEvents(ctx context.Context, conn *pg.Conn, table string, read func(slot.Visitor) error) (eventList, error) {
	if err := pg.Exec(ctx, conn, "create temporary table", fmt.Sprintf(createEventListSQL, table)); err != nil {
		return eventList{}, err
	}

	events := pg.Copier{Conn: conn, Action: "list events", Table: table, Columns: []string{"n", "event_id", "commit_lsn"}}

	var (
		count    int64
		writeErr error
	)

	err := read(func(eventID string, commitLSN pglogrepl.LSN) {
		count++

		// A visitor cannot fail, so the events after a failed write are discarded.
		if writeErr == nil {
			writeErr = events.Add(ctx, count, eventid.Normalize(eventID), int64(commitLSN))
		}
	})
	if err != nil {
		return eventList{}, err
	}

	if writeErr == nil {
		writeErr = events.Flush(ctx)
	}
	if writeErr != nil {
		return eventList{}, writeErr
	}

	return eventList{table: table, count: count}, nil
}

func (l eventList) ids() eventid.Query {
	if l.count == 0 {
		return eventid.None
	}

	return eventid.Query("SELECT event_id FROM pg_temp." + l.table)
}
