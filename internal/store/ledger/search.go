package ledger

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// Search finds what the receipts say about single events. The ledger has no index of event IDs, so
// a search scans the receipts.
type Search struct{ store }

// Mentions has the mention that gives the current state of each event, by event ID.
type Mentions map[string]Mention

// Find updates found with what the receipts after an ID say about the events; see [Head.ID].
func (s Search) Find(ctx context.Context, found Mentions, eventIDs []string, afterID int64) error {
	if len(eventIDs) == 0 {
		return nil
	}

	return s.visitReceipts(ctx, `id > $3 AND `+namesAnyEvent, []any{eventIDs, afterID}, func(r foundReceipt, events []Event) error {
		for i, id := range r.EventIDs {
			if !slices.Contains(eventIDs, id) {
				continue
			}

			if mention := r.mentionAt(i, events); mention.supersedes(found[id]) {
				found[id] = mention
			}
		}

		return nil
	})
}

// supersedes reports whether a mention replaces that of an earlier receipt.
func (m Mention) supersedes(earlier Mention) bool {
	// An event that is owed has yet to be published, whatever else has happened to it.
	if m.State == Owed || earlier.State == Owed {
		return m.State == Owed
	}

	// The delivery may have been that of an earlier row with the same ID.
	if m.State == Skipped && earlier.State == Stored && earlier.Republished == "" {
		return true
	}

	// An operator may give up a delivered event whose message was deleted, and replay it after that.
	// Neither a backfill nor an incident undoes either.
	return m.isDeliveredOrGivenUp() || !earlier.isDeliveredOrGivenUp()
}

func (m Mention) isDeliveredOrGivenUp() bool {
	return m.State == Stored || m.State != Orphaned && m.AcceptedAt != nil
}

// Mention is what one receipt says about one event. Several receipts may name the same event, for example
// that of its delivery and that of a replay. A [Search] collects them in [Mentions].
type Mention struct {
	Event
	State State

	// HasAgedOut means that the event is [Skipped] only because it precedes a restored or copied stream.
	HasAgedOut bool

	// AcceptedAt is when an operator accepted the incident or gave up the event, and AcceptedBy is the role.
	// Both are nil otherwise.
	AcceptedAt *time.Time
	AcceptedBy *string

	// The message of a stored event lies between these sequences, most likely at Sequence.
	FirstSequence uint64
	LastSequence  uint64
	Sequence      uint64

	// HasExactSequence means that the receipt's range has no other messages, so Sequence is certain.
	HasExactSequence bool

	// StoredAt is when the receipt was written.
	StoredAt time.Time

	// These describe the receipt. writer is the transaction that wrote it; see writerSQL.
	receiptID int64
	number    int64
	writer    uint64
}

// IsConfirmedBy reports whether the event is stored, and the stream has not been rolled back over its receipt.
func (m Mention) IsConfirmedBy(c Continuity) bool {
	return c.confirms(record{State: m.State, Number: m.number})
}

// IsExcusedBy reports whether the event counts as present without a message, as it does for verify and prune.
// The continuity must be more recent than the search for the message.
func (m Mention) IsExcusedBy(c Continuity) bool {
	// This is the part of the receipt that begins with the event.
	r := record{State: m.State, Number: m.number, FirstSeq: m.Sequence, LastSeq: m.LastSequence, EventIDs: []string{m.ID}}

	return c.excusedEvents(r) > 0
}

// IsStoredBefore reports whether the event was delivered before a transaction began.
func (m Mention) IsStoredBefore(xid uint64) bool {
	return m.State == Stored && m.writer < xid
}

// writerSQL is the ID of the transaction that wrote a receipt. It is zero for a receipt of a former
// cluster, which precedes every transaction of this one.
const writerSQL = `CASE WHEN system_id IN ('', ` + systemIDSQL + `) THEN stored_by::text::numeric ELSE 0 END`

// foundReceipt is a row of visitReceiptsSQL or orphansSQL.
type foundReceipt struct {
	ID, Number        int64
	State             State
	AcceptedAt        *time.Time
	AcceptedBy        *string
	FirstSeq, LastSeq uint64
	StoredAt          time.Time
	EventIDs          []string
	Positions         []byte
	Writer            uint64
	HasAgedOut        bool
}

// hasExactSequences reports whether the sequence of each event is certain. In a shared stream, three events may lie
// anywhere in sequences 10 to 19. In 10 to 12, they cannot.
func (r foundReceipt) hasExactSequences() bool {
	return r.FirstSeq+uint64(len(r.EventIDs)) == r.LastSeq+1
}

// mentionAt returns what the receipt says about its ith event. events are its unpacked events, or nil.
func (r foundReceipt) mentionAt(i int, events []Event) Mention {
	m := Mention{
		Event:         Event{ID: r.EventIDs[i]},
		State:         r.State,
		HasAgedOut:    r.HasAgedOut,
		AcceptedAt:    r.AcceptedAt,
		AcceptedBy:    r.AcceptedBy,
		FirstSequence: r.FirstSeq,
		LastSequence:  r.LastSeq,
		Sequence:      r.FirstSeq + uint64(i),
		StoredAt:      r.StoredAt,
		receiptID:     r.ID,
		number:        r.Number,
		writer:        r.Writer,
	}

	m.HasExactSequence = r.hasExactSequences()

	if events != nil {
		m.Event = events[i]
	}

	return m
}

// namesAnyEvent selects the receipts that name one of the events $2.
const namesAnyEvent filter = `EXISTS (SELECT FROM (SELECT unnest(event_ids)) event (id) WHERE event.id = ANY ($2::text[]))`

const visitReceiptsSQL = `
	SELECT id, coalesce(number, 0), state, accepted_at, accepted_by, first_seq, last_seq, stored_at, event_ids, positions,
	       ` + writerSQL + `, reason = 'aged-out'
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND {filter}
	ORDER BY id`

// visitReceipts reads receipts one at a time, oldest first, and in one snapshot. The arguments of the filter begin at
// $2. The events are nil for a receipt without positions, such as a request. visit must not use the connection.
func (s store) visitReceipts(ctx context.Context, where filter, args []any, visit func(foundReceipt, []Event) error) error {
	statement := strings.Replace(s.sql(visitReceiptsSQL), "{filter}", string(where), 1)

	rows, _ := s.db.Query(ctx, statement, append([]any{binaryMode, s.source}, args...)...) // Err returns the error.
	defer rows.Close()

	for rows.Next() {
		r, err := pgx.RowToStructByPos[foundReceipt](rows)
		if err != nil {
			return fmt.Errorf("read receipts: %w", err)
		}

		events, _ := unpackEvents(r.EventIDs, r.Positions)

		if err := visit(r, events); err != nil {
			return err
		}
	}

	if err := rows.Err(); err != nil {
		return fmt.Errorf("read receipts: %w", err)
	}

	return nil
}

// An orphaned event has a message but no row, because a failover has destroyed its transaction. Its
// receipt has only positions, so the following code works out where in the stream to look for the message.

// orphansSQL has the columns of visitReceiptsSQL, and computes first_seq. The stream is ordered by
// position, so the orphaned messages follow those of the last stored receipt at an earlier position.
// The substr is the position of the first orphaned event.
//
// The condition on state repeats that of the partial index, so that it is used.
const orphansSQL = `
	SELECT id, 0, state, accepted_at, accepted_by,
	       1 + coalesce((SELECT last_seq
	                     FROM {schema}.outbox_receipt earlier
	                     WHERE source = $1 AND id < orphaned.id AND state = 'stored'
	                       AND last_position < substr(orphaned.positions, 1, length(orphaned.last_position))
	                     ORDER BY id DESC
	                     LIMIT 1), 0),
	       0, stored_at, event_ids, positions, 0, false
	FROM {schema}.outbox_receipt orphaned
	WHERE source = $1 AND state IN ('lost', 'orphaned') AND state = 'orphaned'`

// Orphans returns the orphaned events, accepted or not, in groups whose messages follow one another.
// Only FirstSequence is set, from which a search for them can start.
func (s Search) Orphans(ctx context.Context) (groups [][]Mention, err error) {
	receipts, err := collect[foundReceipt](ctx, s.store, orphansSQL, s.source)
	if err != nil {
		return nil, err
	}

	for _, r := range receipts {
		events, err := unpackEvents(r.EventIDs, r.Positions)
		if err != nil {
			return nil, err
		}

		group := make([]Mention, len(events))
		for i := range events {
			group[i] = r.mentionAt(i, events)
		}

		groups = append(groups, group)
	}

	return groups, nil
}
