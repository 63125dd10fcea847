package ledger

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// holeSearch maps holes to events. It serves one call of [Holes.Examine].
//
// If events A, B and C were stored at 10 to 12, a hole at 11 means that B is absent. If the range is 10 to
// 19, other publishers have written in between, and the remaining messages have to be read. Each absent
// event is returned as an [EventRecord].
type holeSearch struct {
	store

	reader     Stream
	continuity Continuity

	// holes are all holes of the stream, including those that have been dealt with.
	holes Sequences
}

// coversHole selects the stored receipts up to number $3 whose range contains one of the sequences
// $2. The subquery makes the server parse $2 only once.
const coversHole filter = `
	state = 'stored' AND events > 0 AND number <= $3
	AND int8range(least(first_seq, last_seq), last_seq + 1) && (SELECT $2::text::int8multirange)`

// absentEvents returns the events whose messages were in some holes, in the order of the stream.
func (s holeSearch) absentEvents(ctx context.Context, open Sequences) (absent []EventRecord, err error) {
	args := []any{open.multirange(), s.continuity.LastIntact.Number}

	err = s.visitReceipts(ctx, coversHole, args, func(r foundReceipt, events []Event) error {
		holes := open.between(min(r.FirstSeq, r.LastSeq), r.LastSeq)

		if r.hasExactSequences() {
			for _, sequence := range holes {
				absent = append(absent, r.recordAt(int(sequence-r.FirstSeq), events))
			}

			return nil
		}

		found, err := s.absentInSharedRange(ctx, r, events, holes)
		absent = append(absent, found...)

		return err
	})

	return absent, err
}

// absentInSharedRange returns the absent events of a receipt whose range also has messages of other
// publishers. Nothing tells which event was in which hole, so events and holes are paired in order.
func (s holeSearch) absentInSharedRange(ctx context.Context, r foundReceipt, events []Event, holes Sequences) ([]EventRecord, error) {
	hasMessage, err := s.eventsWithMessages(ctx, r)
	if err != nil {
		return nil, err
	}

	// Retention may have removed some of the messages just now.
	current := s.continuity
	if current.Stream, err = s.reader.Status(ctx); err != nil {
		return nil, err
	}

	var absent []EventRecord

	for i, id := range r.IDs {
		if m := r.recordAt(i, events); !hasMessage[id] && !m.MayBeAbsent(current) {
			m.Sequence = holes[min(len(absent), len(holes)-1)]
			absent = append(absent, m)
		}
	}

	return absent, nil
}

// eventsWithMessages returns those events of a stored receipt that the stream's leader has a message for.
func (s holeSearch) eventsWithMessages(ctx context.Context, r foundReceipt) (map[string]bool, error) {
	found := map[string]bool{}

	add := func(eventID string, sequence uint64) {
		if sequence >= s.continuity.Stream.FirstSequence && !s.holes.Contains(sequence) {
			found[eventID] = true
		}
	}

	if r.hasExactSequences() {
		for i, id := range r.IDs {
			add(id, r.FirstSeq+uint64(i))
		}

		return found, nil
	}

	return found, s.reader.Scan(ctx, r.FirstSeq, r.LastSeq, func(m *stream.MessageInfo) error {
		if m.SourceName() == s.source {
			add(eventid.Normalize(m.EventID), m.Sequence)
		}

		return nil
	})
}

// ruleOutHarmless drops the absent events that have another message or were given up. Of the rest,
// the undecided events may yet be published, because they are queued or are dead letters. The damaged
// events need an operator.
func (s holeSearch) ruleOutHarmless(ctx context.Context, absent []EventRecord) (damaged, undecided []EventRecord, err error) {
	if len(absent) == 0 {
		return nil, nil, nil
	}

	isHarmless, isQueued, err := s.readOtherReceipts(ctx, absent)
	if err != nil {
		return nil, nil, err
	}

	events := s.ledger().Events

	isDeadLetter, err := events.Among(ctx, eventIDsOf(absent), events.DeadLetters())
	if err != nil {
		return nil, nil, err
	}

	for _, m := range absent {
		switch {
		case isHarmless[m.ID]:
		case isQueued[m.ID], isDeadLetter[m.ID]:
			undecided = append(undecided, m)
		default:
			damaged = append(damaged, m)
		}
	}

	return damaged, undecided, nil
}

// readOtherReceipts searches the receipts for further records of the absent events. isHarmless has
// the events that need no new message. isQueued has the events that are queued for publishing, or whose
// new delivery has not been checked against the stream yet.
func (s holeSearch) readOtherReceipts(ctx context.Context, absent []EventRecord) (isHarmless, isQueued map[string]bool, err error) {
	// Ordinary deliveries are the bulk of the receipts. They have to be searched only if an absent
	// message was a republished one, whose original may still exist.
	where := nonRoutine
	deliveredBy := make(map[string]int64, len(absent))

	for _, m := range absent {
		deliveredBy[m.ID] = m.receiptID

		if m.Republished != "" {
			where = allReceipts
		}
	}

	isHarmless = map[string]bool{}
	isQueued = map[string]bool{}

	err = s.visitReceipts(ctx, where+` AND `+namesAnyEvent, []any{eventIDsOf(absent)}, func(r foundReceipt, _ []Event) (err error) {
		isConfirmed := r.State == Stored && r.Number <= s.continuity.LastIntact.Number

		var hasMessage map[string]bool
		if isConfirmed {
			hasMessage, err = s.eventsWithMessages(ctx, r)
		}

		for _, id := range r.IDs {
			switch receiptID, isAbsent := deliveredBy[id]; {
			case !isAbsent:
			case isConfirmed:
				isHarmless[id] = isHarmless[id] || hasMessage[id]
			case r.State == Queued, r.State == Stored:
				isQueued[id] = true
			case r.ID > receiptID:
				// The event has been given up since its delivery, or has an incident of its own.
				isHarmless[id] = true
			}
		}

		return err
	})

	return isHarmless, isQueued, err
}
