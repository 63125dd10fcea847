package ledger

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// A hole is a sequence without a message in the middle of a stream that removes only its oldest ones. An operator
// has deleted the message, or a replica has lost it. The receipts say whose it was:
//
//	the event                                  the hole is
//	is none of this source's                   harmless
//	has another message, or was given up       harmless
//	is owed, held or a dead letter             undecided
//	has a row                                  missing
//	has no row, and perhaps no receipt either  lost
//
// A hole stays in the stream for longer than the receipts that make it harmless may exist. So the commands that
// change the ledger also close holes, which are then never examined again.

// Holes compares the holes of a stream with the receipts.
type Holes struct{ store }

// ReadHoles returns the holes of the stream's leader. It makes no request unless the status shows that there are any.
func ReadHoles(ctx context.Context, reader Stream, status sink.StreamStatus) (Sequences, error) {
	if !status.RemovesOnlyOldest() || status.Holes() == 0 {
		return nil, nil
	}

	return reader.Holes(ctx)
}

// HoleReport is the result of [Holes.Examine].
type HoleReport struct {
	// Damage has at most one item for the missing events, and one for the lost ones.
	Damage Damage

	// Harmless are the holes that can be closed.
	Harmless Sequences
}

const (
	openHolesSQL = `
		SELECT ARRAY(SELECT generate_series(lower(part), upper(part) - 1)
		             FROM unnest($2::text::int8multirange - closed_holes) part)
		FROM {schema}.outbox_source
		WHERE source = $1`

	rowlessHolesSQL = `
		SELECT ARRAY(SELECT generate_series(lower(part), upper(part) - 1)
		             FROM unnest($2::text::int8multirange * rowless_sequences) part)
		FROM {schema}.outbox_source
		WHERE source = $1`
)

// Examine finds out what the holes that are not closed mean. It changes nothing, and is safe while a leader is
// publishing. Only in a shared stream does it read messages.
func (h Holes) Examine(ctx context.Context, reader Stream, c Continuity, findRows RowFinder) (HoleReport, error) {
	holes, err := ReadHoles(ctx, reader, c.Stream)
	if err != nil {
		return HoleReport{}, err
	}

	// Later messages have no receipts yet, or are going to be restored after a rollback.
	open, err := h.selectHoles(ctx, openHolesSQL, holes.between(0, c.Valid.Mark.Sequence))
	if err != nil || len(open) == 0 {
		return HoleReport{}, err
	}

	search := holeSearch{store: h.store, reader: reader, continuity: c, holes: holes}

	absent, err := search.absentEvents(ctx, open)
	if err != nil {
		return HoleReport{}, err
	}

	// This comes second, because a receipt that is deleted meanwhile moves here.
	unnamed, err := h.selectHoles(ctx, rowlessHolesSQL, open.without(sequencesOf(absent)))
	if err != nil {
		return HoleReport{}, err
	}

	damaged, undecided, err := search.ruleOutHarmless(ctx, absent)
	if err != nil {
		return HoleReport{}, err
	}

	missing, lost, err := splitByRow(ctx, findRows, damaged)
	if err != nil {
		return HoleReport{}, err
	}

	report := HoleReport{
		Damage:   slices.Concat(c.holeDamage(Missing, missing, nil), c.holeDamage(Lost, lost, unnamed)),
		Harmless: open.without(unnamed).without(sequencesOf(slices.Concat(damaged, undecided))),
	}

	return report, h.identify(ctx, c, report.Damage)
}

func (h Holes) selectHoles(ctx context.Context, statement string, holes Sequences) (selected Sequences, err error) {
	if len(holes) == 0 {
		return nil, nil
	}

	err = h.scanFirst(ctx, statement, []any{h.source, holes.multirange()}, (*[]uint64)(&selected))

	return selected, err
}

func splitByRow(ctx context.Context, findRows RowFinder, events []Mention) (withRow, withoutRow []Mention, err error) {
	for chunk := range slices.Chunk(events, chunkSize) {
		hasRow, err := findRows(ctx, eventIDsOf(chunk))
		if err != nil {
			return nil, nil, err
		}

		for _, event := range chunk {
			if hasRow[event.ID] {
				withRow = append(withRow, event)
			} else {
				withoutRow = append(withoutRow, event)
			}
		}
	}

	return withRow, withoutRow, nil
}

// closeHolesSQL forgets the holes that have left the stream, which begins at $3. It does nothing if receipt $4 has
// been rewound, because the sequences may then be those of other messages.
const closeHolesSQL = `
	UPDATE {schema}.outbox_source
	SET closed_holes = (closed_holes + $2::text::int8multirange) * int8multirange(int8range($3::bigint, NULL))
	WHERE source = $1
	  AND EXISTS (SELECT FROM {schema}.outbox_receipt WHERE source = $1 AND number = $4 AND state = 'stored')`

// Close records that holes need no more attention. The continuity is the one with which they were examined.
func (h Holes) Close(ctx context.Context, c Continuity, holes Sequences) error {
	if len(holes) == 0 {
		return nil
	}

	return h.exec(ctx, "close holes", closeHolesSQL, h.source, holes.multirange(), c.Stream.FirstSequence, c.Valid.Number)
}

// holeSearch is the state of one [Holes.Examine].
type holeSearch struct {
	store

	reader     Stream
	continuity Continuity

	// holes include the closed ones.
	holes Sequences
}

// coversHole selects the stored receipts up to number $3 whose range has one of the sequences $2. The subquery
// makes the server parse those only once.
const coversHole filter = `
	state = 'stored' AND events > 0 AND number <= $3
	AND int8range(least(first_seq, last_seq), last_seq + 1) && (SELECT $2::text::int8multirange)`

// absentEvents returns the events whose messages were in some holes, in the order of the stream.
func (s holeSearch) absentEvents(ctx context.Context, open Sequences) (absent []Mention, err error) {
	args := []any{open.multirange(), s.continuity.Valid.Number}

	err = s.visitReceipts(ctx, coversHole, args, func(r foundReceipt, events []Event) error {
		holes := open.between(min(r.FirstSeq, r.LastSeq), r.LastSeq)

		if r.hasExactSequences() {
			for _, sequence := range holes {
				absent = append(absent, r.mentionAt(int(sequence-r.FirstSeq), events))
			}

			return nil
		}

		found, err := s.absentAmongOthers(ctx, r, events, holes)
		absent = append(absent, found...)

		return err
	})

	return absent, err
}

// absentAmongOthers is for a receipt whose range also has the messages of others. Nothing tells which event was in
// which hole, so they are paired in order.
func (s holeSearch) absentAmongOthers(ctx context.Context, r foundReceipt, events []Event, holes Sequences) ([]Mention, error) {
	hasMessage, err := s.eventsWithMessages(ctx, r)
	if err != nil {
		return nil, err
	}

	// Retention may have removed some of the messages just now.
	current := s.continuity
	if current.Stream, err = s.reader.Status(ctx); err != nil {
		return nil, err
	}

	var absent []Mention

	for i, id := range r.EventIDs {
		if m := r.mentionAt(i, events); !hasMessage[id] && !m.IsExcusedBy(current) {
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
		for i, id := range r.EventIDs {
			add(id, r.FirstSeq+uint64(i))
		}

		return found, nil
	}

	return found, s.reader.Scan(ctx, r.FirstSeq, r.LastSeq, func(m *stream.MessageInfo) error {
		if m.SourceName() == s.source {
			add(NormalizeID(m.EventID), m.Sequence)
		}

		return nil
	})
}

// ruleOutHarmless looks at what the other receipts and the dead letters say about absent events. It returns
// those that are damage, and those that are on their way into the stream again.
func (s holeSearch) ruleOutHarmless(ctx context.Context, absent []Mention) (damaged, undecided []Mention, err error) {
	if len(absent) == 0 {
		return nil, nil, nil
	}

	isHarmless, isOwed, err := s.readOtherReceipts(ctx, absent)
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
		case isOwed[m.ID], isDeadLetter[m.ID]:
			undecided = append(undecided, m)
		default:
			damaged = append(damaged, m)
		}
	}

	return damaged, undecided, nil
}

func (s holeSearch) readOtherReceipts(ctx context.Context, absent []Mention) (isHarmless, isOwed map[string]bool, err error) {
	// Only a copy can have another message in an ordinary receipt, so only then are all of them searched.
	where := exceptions
	deliveredBy := make(map[string]int64, len(absent))

	for _, m := range absent {
		deliveredBy[m.ID] = m.receiptID

		if m.Republished != "" {
			where = allReceipts
		}
	}

	isHarmless = map[string]bool{}
	isOwed = map[string]bool{}

	err = s.visitReceipts(ctx, where+` AND `+namesAnyEvent, []any{eventIDsOf(absent)}, func(r foundReceipt, _ []Event) (err error) {
		isConfirmed := r.State == Stored && r.Number <= s.continuity.Valid.Number

		var hasMessage map[string]bool
		if isConfirmed {
			hasMessage, err = s.eventsWithMessages(ctx, r)
		}

		for _, id := range r.EventIDs {
			switch receiptID, isAbsent := deliveredBy[id]; {
			case !isAbsent:
			case isConfirmed:
				isHarmless[id] = isHarmless[id] || hasMessage[id]
			case r.State == Owed, r.State == Stored:
				isOwed[id] = true
			case r.ID > receiptID:
				// The event has been given up since its delivery, or has an incident of its own.
				isHarmless[id] = true
			}
		}

		return err
	})

	return isHarmless, isOwed, err
}

// eventIDsOf returns each ID once, in order.
func eventIDsOf(events []Mention) []string {
	ids := make([]string, 0, len(events))
	isListed := make(map[string]bool, len(events))

	for _, event := range events {
		if !isListed[event.ID] {
			isListed[event.ID] = true
			ids = append(ids, event.ID)
		}
	}

	return ids
}

func sequencesOf(events []Mention) Sequences {
	sequences := make(Sequences, len(events))
	for i, event := range events {
		sequences[i] = event.Sequence
	}

	slices.Sort(sequences)

	return slices.Compact(sequences)
}
