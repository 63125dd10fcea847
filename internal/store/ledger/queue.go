package ledger

import (
	"cmp"
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Queue has the events that the leader has to publish from the outbox table, because the replication slot will not
// send them. It has two kinds of entry:
//
//   - A request is a row of outbox_request. A command such as replay writes it, and the leader later
//     schedules it, which gives its events positions.
//   - A refill is a receipt whose messages the stream has lost. Its events keep their original positions.
//     The row stays in outbox_receipt with the state 'queued', because moving it would rewrite its arrays.
//
// Requests take their IDs from the sequence of the receipts, so an ID tells which of the two was written first.
// An entry goes through these states:
//
//	from       to         by                when
//	           waiting    Queue.Enqueue     a command requests events
//	           refill     Log.Rewind        the stream has lost messages
//	waiting    scheduled  Queue.Schedule    the leader reaches the request's LSN
//	scheduled  deleted    Log.Append        a receipt has passed the entry's last position
//	refill     deleted    Log.Append        likewise
//	scheduled  waiting    Queue.Unschedule  the positions are not those of this server's WAL
//	refill     waiting    Queue.Unschedule  likewise
//
// Dead letters and held events return to the queue through a release; see [Queue.RequestRelease].
type Queue struct{ store }

const enqueueSQL = `
	INSERT INTO {schema}.outbox_request (source, system_id, reason, not_before, after_id, event_ids)
	SELECT $1, ` + statedb.SystemIDSQL + `, $2, $3::text::pg_lsn, $4, event_ids`

// Enqueue requests events in the given order, and returns their number. The queue should be on a
// transaction that is about to end.
func (q Queue) Enqueue(ctx context.Context, request republish.Request, ids eventid.Query) (int64, error) {
	return q.db.InsertChunks(ctx, "queue events", ids, enqueueSQL, q.source, request.Reason, request.NotBefore.String(), request.AfterID)
}

// entriesSQL selects the entries of both kinds. last_position is NULL for a request that is waiting.
//
// The conditions are outside the union, because only then can PostgreSQL merge the indexes of the two tables.
const entriesSQL = `
	SELECT *
	FROM (SELECT source, id, 'queued'::text AS state, false AS is_refill, reason, events,
	             event_ids, NULL::bytea AS positions, reasons, dead_letters,
	             system_id, last_position, pruned, requested_at AS queued_at
	      FROM {schema}.outbox_request
	      UNION ALL
	      SELECT source, id, state, true, '', events,
	             event_ids, positions, reasons, dead_letters,
	             system_id, last_position, pruned, stored_at
	      FROM {schema}.outbox_receipt) both_kinds
	WHERE source = $1 AND state = 'queued'`

// queueLenSQL returns the fields of [QueueLen] for source $1.
const queueLenSQL = `
	SELECT coalesce(sum(events) FILTER (WHERE NOT is_refill), 0) AS requested,
	       coalesce(sum(events) FILTER (WHERE is_refill), 0) AS refills
	FROM (` + entriesSQL + `) entry`

// QueueLen is the number of events in the queue, for each kind of entry.
type QueueLen struct {
	Requested int64
	Refills   int64
}

// Events returns the total.
func (l QueueLen) Events() int64 {
	return l.Requested + l.Refills
}

const lenAfterRewindSQL = `
	SELECT requested,
	       refills + (SELECT coalesce(sum(events), 0)
	                  FROM {schema}.outbox_receipt
	                  WHERE source = $1 AND state = 'stored' AND number > $2 AND number <= $3)
	FROM (` + queueLenSQL + `) queue`

// LenAfterRewind counts the queued events as if a [Rewind] had queued the deliveries after one number, up to and
// including another.
func (q Queue) LenAfterRewind(ctx context.Context, lastIntact, lastNumber int64) (QueueLen, error) {
	var queued QueueLen
	if err := q.db.QueryRow(ctx, lenAfterRewindSQL, q.source, lastIntact, lastNumber).Scan(&queued.Requested, &queued.Refills); err != nil {
		return QueueLen{}, fmt.Errorf("count queued events: %w", err)
	}

	return queued, nil
}

const entryIDsSQL = `SELECT array_agg(id ORDER BY id) FROM (` + entriesSQL + `) entry`

// EntryIDs returns the IDs of all entries in ascending order, for [EventSets.QueuedExcept].
func (q Queue) EntryIDs(ctx context.Context) ([]int64, error) {
	return queryValue[[]int64](ctx, q.store, entryIDsSQL, statedb.BinaryMode, q.source)
}

const needsRowsSQL = `SELECT EXISTS (` + entriesSQL + ` AND (is_refill OR reason IN ('backfill', 'recover')))`

// NeedsRows reports whether the queue has an event whose only copy is its outbox row. A replayed event has had a
// message, and a retried one has a copy in its dead letter.
func (q Queue) NeedsRows(ctx context.Context) (bool, error) {
	return queryValue[bool](ctx, q.store, needsRowsSQL, q.source)
}

const hasPositionSQL = `
	WITH entry AS NOT MATERIALIZED (` + entriesSQL + ` AND last_position IS NOT NULL)
	SELECT EXISTS (SELECT unnest(event_ids) FROM entry INTERSECT SELECT unnest($2::text[]))
	    OR EXISTS (SELECT unnest(dead_letters) FROM entry INTERSECT SELECT unnest($3::bigint[]))`

// HasPosition reports whether the queue has a position for any of some events, so that the leader may be
// publishing that event at this moment. The events are named by their IDs, or by rows of their dead letters.
func (q Queue) HasPosition(ctx context.Context, eventIDs []string, deadLetters []int64) (bool, error) {
	return queryValue[bool](ctx, q.store, hasPositionSQL, statedb.BinaryMode, q.source, eventIDs, deadLetters)
}

const lastPositionSQL = `
	SELECT (SELECT last_position
	        FROM (` + entriesSQL + `) entry
	        WHERE last_position IS NOT NULL AND system_id = ` + statedb.SystemIDSQL + `
	        ORDER BY last_position DESC
	        LIMIT 1)`

// LastPosition returns the highest position of a queued event, or the zero position. It ignores the events that another
// cluster has queued, whose positions are not comparable; see [Queue.UnscheduleAfterUpgrade].
func (q Queue) LastPosition(ctx context.Context) (decode.Position, error) {
	position, err := queryValue[[]byte](ctx, q.store, lastPositionSQL, q.source)

	return statedb.DecodePosition(position), err
}

// deliveredSinceRecoverySQL finds the receipts that were written after a queued recovery, but precede it in position. The
// recovery is a request, or a refill of events that were once recovered.
//
// The limit keeps the result small in the middle of a large refill. It leaves out no message of a former leader,
// because the recovery of such a row follows the message closely.
const deliveredSinceRecoverySQL = `
	WITH recovery AS MATERIALIZED (
		SELECT after_id, last_position
		FROM {schema}.outbox_request
		WHERE source = $1 AND reason = 'recover' AND last_position IS NOT NULL
		UNION ALL
		SELECT id, last_position
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND state = 'queued' AND 'recover' = ANY (reasons)
	)
	SELECT ` + statedb.EventColumnsSQL + `
	FROM {schema}.outbox_receipt r
	WHERE source = $1 AND kind = 'delivery' AND state IN ('stored', 'queued') AND events > 0 AND positions < $2
	  AND id > (SELECT min(after_id) FROM recovery)
	  AND EXISTS (SELECT FROM recovery WHERE r.id > recovery.after_id AND r.last_position < recovery.last_position)
	ORDER BY id DESC
	LIMIT 100`

// DeliveredSinceRecovery returns the events that have been delivered ahead of a recovery that was already queued, each
// with its lowest position. It reads only the newest receipts that begin before a position, and includes those
// that are queued for a refill. The result is empty if no recovery is scheduled.
func (q Queue) DeliveredSinceRecovery(ctx context.Context, before decode.Position) (map[string]decode.Position, error) {
	receipts, err := collect[statedb.EventColumns](ctx, q.store, deliveredSinceRecoverySQL, q.source, statedb.EncodePosition(before))
	if err != nil {
		return nil, err
	}

	positions := map[string]decode.Position{}

	for _, receipt := range receipts {
		events, err := receipt.Decode()
		if err != nil {
			return nil, err
		}

		for _, event := range events {
			if known, found := positions[event.ID]; !found || event.Position.Compare(known) < 0 {
				positions[event.ID] = event.Position
			}
		}
	}

	return positions, nil
}

// entriesAfterSQL returns up to 500 entries that end after position $2, and of those only the ones that
// begin within the first 10,000 events. It never separates entries that end at the same position, because
// the next page starts after that position.
const entriesAfterSQL = `
	WITH next AS (
		SELECT *, sum(events) OVER (ORDER BY last_position RANGE UNBOUNDED PRECEDING EXCLUDE GROUP) AS preceding_events
		FROM (` + entriesSQL + `) entry
		WHERE last_position > $2
		ORDER BY last_position
		FETCH FIRST 500 ROWS WITH TIES
	)
	SELECT ` + statedb.EventColumnsSQL + `, reason, last_position, queued_at, is_refill, pruned
	FROM next
	WHERE coalesce(preceding_events, 0) < 10000
	ORDER BY last_position`

// entryRow is a row of entriesAfterSQL.
type entryRow struct {
	statedb.EventColumns

	Reason       republish.Reason
	LastPosition []byte

	republish.Origin
}

// EntriesAfter returns the next entries that end after a position, in that order. Most callers want the
// events instead, which [republish.ReadPage] returns.
func (q Queue) EntriesAfter(ctx context.Context, after decode.Position) ([]republish.Entry, error) {
	rows, err := statedb.Collect[entryRow](ctx, q.db, "read queued events", entriesAfterSQL, q.source, statedb.EncodePosition(after))
	if err != nil {
		return nil, err
	}

	entries := make([]republish.Entry, len(rows))

	for i, row := range rows {
		events, err := decodeEvents(row.EventColumns, row.Reason)
		if err != nil {
			return nil, err
		}

		last := statedb.DecodePosition(row.LastPosition)

		// A request stores only its last position, because its events have consecutive ones.
		if !row.IsRefill {
			first := last
			first.Ordinal -= uint64(len(events) - 1)
			assignPositions(events, first)
		}

		entries[i] = republish.Entry{Events: events, Last: last, Origin: row.Origin}
	}

	return entries, nil
}

// decodeEvents returns the events of an entry. An event that has no reason of its own gets that of the entry.
func decodeEvents(columns statedb.EventColumns, reason republish.Reason) ([]Event, error) {
	events, err := columns.Decode()

	for i := range events {
		events[i].Republished = cmp.Or(events[i].Republished, string(reason))
	}

	return events, err
}

// assignPositions gives the events consecutive positions from first on.
func assignPositions(events []Event, first decode.Position) {
	for i := range events {
		events[i].Position = first
		events[i].Position.Ordinal += uint64(i)
	}
}
