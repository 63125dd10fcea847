package ledger

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"
)

// Mention is what one receipt says about one event.
type Mention struct {
	Event
	State State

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

	id     int64
	number int64
	writer uint64
}

// IsConfirmedBy reports whether the event is stored, and the stream has not been rolled back over its receipt.
func (m Mention) IsConfirmedBy(c Comparison) bool {
	return c.confirms(record{State: m.State, Number: m.number})
}

// IsExcusedBy reports whether the event counts as present without a message, as it does for verify and prune.
// The comparison must be more recent than the search for the message.
func (m Mention) IsExcusedBy(c Comparison) bool {
	r := record{State: m.State, Number: m.number, FirstSeq: m.Sequence, LastSeq: m.LastSequence, EventIDs: []string{m.ID}}

	return len(c.excused(r)) > 0
}

// Mentions are keyed by event ID.
type Mentions map[string]Mention

// add keeps the mention that says most about an event: that it is owed, then that it is stored, and otherwise
// the newer one. After an incident, another row may have the same ID.
func (ms Mentions) add(m Mention) {
	rank := func(m Mention) int {
		// An event is accepted after its message has been deleted, and may be replayed after that.
		if m.State == Skipped && m.AcceptedAt != nil {
			m.State = Stored
		}

		return slices.Index([]State{Stored, Owed}, m.State)
	}

	known, isKnown := ms[m.ID]
	if !isKnown || cmp.Or(cmp.Compare(rank(m), rank(known)), cmp.Compare(m.id, known.id)) > 0 {
		ms[m.ID] = m
	}
}

// without returns the event IDs that no receipt has settled.
func (ms Mentions) without(eventIDs []string) []string {
	return slices.DeleteFunc(slices.Clone(eventIDs), func(id string) bool {
		return ms[id].State == Stored || ms[id].State == Owed || ms[id].State == Skipped
	})
}

// writerSQL is the transaction that wrote a receipt. Those of a former cluster precede all of this one's.
const writerSQL = `CASE WHEN system_id IN ('', ` + systemIDSQL + `) THEN stored_by::text::numeric ELSE 0 END`

// mentionsSQL returns the receipts with IDs from $2 to $3 that name one of the events $4.
const mentionsSQL = `
	SELECT id, coalesce(number, 0), state, accepted_at, accepted_by, first_seq, last_seq, stored_at, event_ids, positions,
	       ` + writerSQL + `
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND id BETWEEN $2 AND $3 AND {filter} AND {names_event}
	ORDER BY id`

// The overlap operator compares every pair of IDs, which is several times faster than unnest while there are few.
const (
	overlapsSQL   = `event_ids && $4::text[]`
	unnestsSQL    = `EXISTS (SELECT FROM (SELECT unnest(event_ids)) event (id) WHERE event.id = ANY ($4::text[]))`
	maxOverlapIDs = 10
)

// mentioning is a row of mentionsSQL.
type mentioning struct {
	ID, Number        int64
	State             State
	AcceptedAt        *time.Time
	AcceptedBy        *string
	FirstSeq, LastSeq uint64
	StoredAt          time.Time
	EventIDs          []string
	Positions         []byte
	Writer            uint64
}

func (r mentioning) mention(i int, events []Event) Mention {
	m := Mention{
		Event:         Event{ID: r.EventIDs[i]},
		State:         r.State,
		AcceptedAt:    r.AcceptedAt,
		AcceptedBy:    r.AcceptedBy,
		FirstSequence: r.FirstSeq,
		LastSequence:  r.LastSeq,
		Sequence:      r.FirstSeq + uint64(i),
		StoredAt:      r.StoredAt,
		id:            r.ID,
		number:        r.Number,
		writer:        r.Writer,
	}

	m.HasExactSequence = r.FirstSeq+uint64(len(r.EventIDs)) == r.LastSeq+1

	// Only events that have been placed have positions.
	if events != nil {
		m.Event = events[i]
	}

	return m
}

func (l Ledger) addMentions(ctx context.Context, found Mentions, where filter, firstID, lastID int64, eventIDs []string) error {
	namesEvent := unnestsSQL
	if len(eventIDs) <= maxOverlapIDs {
		namesEvent = overlapsSQL
	}

	statement := strings.NewReplacer("{filter}", string(where), "{names_event}", namesEvent).Replace(mentionsSQL)

	receipts, err := collect[mentioning](ctx, l, statement, l.Source, firstID, lastID, eventIDs)

	for _, r := range receipts {
		events, _ := unpackEvents(r.EventIDs, r.Positions)

		for i, id := range r.EventIDs {
			if slices.Contains(eventIDs, id) {
				found.add(r.mention(i, events))
			}
		}
	}

	return err
}

// orphansSQL also returns the last sequence that the ledger has for an earlier position. It repeats the condition
// of the partial index.
const orphansSQL = `
	SELECT id, 0, state, accepted_at, accepted_by,
	       1 + coalesce((SELECT last_seq
	                     FROM {schema}.outbox_receipt earlier
	                     WHERE source = $1 AND id < orphaned.id AND state = 'stored'
	                       AND last_position < substr(orphaned.positions, 1, length(orphaned.last_position))
	                     ORDER BY id DESC
	                     LIMIT 1), 0),
	       0, stored_at, event_ids, positions, 0
	FROM {schema}.outbox_receipt orphaned
	WHERE source = $1 AND state IN ('lost', 'orphaned') AND state = 'orphaned'`

// Orphans returns the orphaned events, accepted or not, in groups whose messages follow one another.
// Only FirstSequence is set, from which a search for them can start.
func (l Ledger) Orphans(ctx context.Context) (groups [][]Mention, err error) {
	receipts, err := collect[mentioning](ctx, l, orphansSQL, l.Source)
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
			group[i] = r.mention(i, events)
		}

		groups = append(groups, group)
	}

	return groups, nil
}
