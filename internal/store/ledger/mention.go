package ledger

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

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

// rank orders the mentions of one event by how much they say about it.
func (m Mention) rank() int {
	switch {
	// A replay of a delivered event is still to come.
	case m.State == Owed:
		return 2

	// An operator accepts an event after its message has been deleted, and may replay it after that. So
	// neither of these overrides the other.
	case m.State == Stored, m.State != Orphaned && m.AcceptedAt != nil:
		return 1

	// A row that a backfill has skipped may have been replayed. After an incident, another row may have been
	// delivered under the same ID.
	default:
		return 0
	}
}

// Mentions has the most telling mention of each event, by event ID.
type Mentions map[string]Mention

// add keeps the mention with the higher rank, or else that of the newer receipt.
func (ms Mentions) add(m Mention) {
	known, isKnown := ms[m.ID]
	if !isKnown || cmp.Or(cmp.Compare(m.rank(), known.rank()), cmp.Compare(m.receiptID, known.receiptID)) > 0 {
		ms[m.ID] = m
	}
}

// unsettled returns those of the event IDs that none of the mentions settles. A search continues for them.
func (ms Mentions) unsettled(eventIDs []string) []string {
	return slices.DeleteFunc(slices.Clone(eventIDs), func(id string) bool {
		state := ms[id].State

		return state == Stored || state == Owed || state == Skipped
	})
}

// writerSQL is the ID of the transaction that wrote a receipt. It is zero for a receipt of a former
// cluster, which precedes every transaction of this one.
const writerSQL = `CASE WHEN system_id IN ('', ` + systemIDSQL + `) THEN stored_by::text::numeric ELSE 0 END`

// mentionsSQL returns the receipts with IDs from $2 to $3 that name one of the events $4.
const mentionsSQL = `
	SELECT id, coalesce(number, 0), state, accepted_at, accepted_by, first_seq, last_seq, stored_at, event_ids, positions,
       ` + writerSQL + `, reason = 'aged-out'
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND id BETWEEN $2 AND $3 AND {filter} AND {names_event}
	ORDER BY id`

// The overlap operator compares every pair of IDs, which is several times faster than unnest while there are few.
const (
	overlapsSQL   = `event_ids && $4::text[]`
	unnestsSQL    = `EXISTS (SELECT FROM (SELECT unnest(event_ids)) event (id) WHERE event.id = ANY ($4::text[]))`
	maxOverlapIDs = 10
)

// foundReceipt is a row of mentionsSQL or orphansSQL.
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

// addMentions adds to found what the receipts from firstID through lastID say about the events.
func (s Search) addMentions(ctx context.Context, found Mentions, where filter, firstID, lastID int64, eventIDs []string) error {
	namesEvent := unnestsSQL
	if len(eventIDs) <= maxOverlapIDs {
		namesEvent = overlapsSQL
	}

	statement := strings.NewReplacer("{filter}", string(where), "{names_event}", namesEvent).Replace(mentionsSQL)

	receipts, err := collect[foundReceipt](ctx, s.store, statement, s.source, firstID, lastID, eventIDs)

	for _, r := range receipts {
		// A request or a skipped receipt may have no positions. Its events are then known by their IDs alone.
		events, _ := unpackEvents(r.EventIDs, r.Positions)

		for i, id := range r.EventIDs {
			if slices.Contains(eventIDs, id) {
				found.add(r.mentionAt(i, events))
			}
		}
	}

	return err
}

// namesAnyEvent selects the receipts that name one of the events $2.
const namesAnyEvent filter = `EXISTS (SELECT FROM (SELECT unnest(event_ids)) event (id) WHERE event.id = ANY ($2::text[]))`

const visitReceiptsSQL = `
	SELECT id, coalesce(number, 0), state, accepted_at, accepted_by, first_seq, last_seq, stored_at, event_ids, positions,
	       0, reason = 'aged-out'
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
