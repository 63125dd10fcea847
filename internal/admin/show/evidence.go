package show

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// This file looks for traces of the selected events. The cheap places come first: the receipts that
// were written after an event's row, and the dead letters. Only for an event that is in neither does
// it decode the slot and search the rest of the ledger.

const (
	// peekTimeout limits the search of the slot. Without its result, the whole ledger is searched instead.
	peekTimeout = 2 * time.Second

	// rowlessPeekTimeout applies if none of the events has a row. Most such events have been pruned, or never existed.
	rowlessPeekTimeout = 300 * time.Millisecond
)

// gatherEvidence reads everything that bears on the events whose state is not known yet. An event moves from the
// slot to the ledger, and between the ledger and the dead letters, so the order of the steps matters.
func (s *search) gatherEvidence(ctx context.Context) (err error) {
	var ids []string

	rows := map[string]ledger.Insertion{}

	for _, event := range s.events {
		if event.State == "" {
			ids = append(ids, event.EventID)
			rows[event.EventID] = event.insertion()
		}
	}

	if s.mentions, err = s.ledger.Search.FindSince(ctx, ids, rows); err != nil {
		return err
	}
	if err := s.readDeadLetters(ctx, ids); err != nil {
		return err
	}

	ids = slices.DeleteFunc(ids, s.isLocated)
	if len(ids) > 0 {
		if err := s.explainAbsence(ctx, ids, rows); err != nil {
			return err
		}
	}

	if s.hasStream {
		s.continuity, err = ledger.CheckContinuity(ctx, s.ledger.Log, s.stream)
	}

	return err
}

// explainAbsence looks further for events that have no receipt where one was to be expected.
func (s *search) explainAbsence(ctx context.Context, ids []string, rows map[string]ledger.Insertion) error {
	// The slot also has the events whose rows were deleted at once.
	timeout := rowlessPeekTimeout
	if slices.ContainsFunc(ids, func(id string) bool { return rows[id].XID != 0 }) {
		timeout = peekTimeout
	}

	s.peekSlot(ctx, ids, timeout)

	ids = slices.DeleteFunc(ids, s.isLocated)

	isComplete, err := s.ledger.Search.FindAnywhere(ctx, s.mentions, ids, rows)
	if err != nil {
		return err
	}

	if !isComplete {
		s.partlySearched = ids
	}

	if err := s.readDeadLetters(ctx, ids); err != nil {
		return err
	}

	if s.inGap, err = s.ledger.Events.Among(ctx, ids, s.ledger.Events.Gap()); err != nil {
		return err
	}

	isUnexplained := func(id string) bool { return rows[id].XID != 0 && !s.isLocated(id) && !s.inGap[id] }
	if s.inSlot == nil || !slices.ContainsFunc(ids, isUnexplained) {
		return nil
	}

	return s.lookAgain(ctx, ids, rows)
}

// lookAgain rules out that a row is missing from the slot only because its commit has not been flushed yet.
func (s *search) lookAgain(ctx context.Context, ids []string, rows map[string]ledger.Insertion) error {
	if err := slot.WaitForAsyncCommits(ctx, s.conn); err != nil {
		return err
	}

	s.peekSlot(ctx, ids, peekTimeout)

	found, err := s.ledger.Search.FindSince(ctx, ids, rows)
	if err != nil {
		return err
	}

	maps.Copy(s.mentions, found)

	return s.readDeadLetters(ctx, ids)
}

// isLocated reports whether the ledger, the dead letters or the slot have an event.
func (s *search) isLocated(id string) bool {
	_, isMentioned := s.mention(id)
	_, isDeadLetter := s.deadLetters[id]

	return isMentioned || isDeadLetter || s.inSlot[id]
}

// mention returns what the ledger says about an event. It ignores an incident if the table has a row
// with that ID: after a failover has orphaned event 41, a sequence may issue 41 again.
func (s *search) mention(id string) (ledger.Mention, bool) {
	m, isMentioned := s.mentions[id]
	hasRow := slices.ContainsFunc(s.events, func(e *Event) bool { return e.EventID == id && e.hasRow() })
	isIncident := m.State == ledger.Lost || m.State == ledger.Orphaned
	isAnotherEvent := isIncident && hasRow

	return m, isMentioned && !isAnotherEvent
}

// readDeadLetters adds the open dead letters of some events to s.deadLetters.
func (s *search) readDeadLetters(ctx context.Context, ids []string) error {
	if len(ids) == 0 {
		return nil
	}

	records, err := deadletter.List(ctx, s.conn, s.outbox, deadletter.Selection{EventIDs: ids}, len(ids))

	if s.deadLetters == nil {
		s.deadLetters = map[string]deadletter.Record{}
	}

	for _, record := range records {
		s.deadLetters[*record.EventID] = record
	}

	return err
}

// holdsNothing reports whether a slot needs replacement, or has reached the end of the WAL.
func holdsNothing(info *slot.Info) bool {
	return info.Health() != slot.Usable || (info.LagBytes != nil && *info.LagBytes <= 0)
}

// peekSlot adds to inSlot if the slot can be read in time, and otherwise sets it to nil.
func (s *search) peekSlot(ctx context.Context, ids []string, timeout time.Duration) {
	if info, err := slot.Read(ctx, s.conn, s.outbox.Slot); err == nil && holdsNothing(info) {
		s.inSlot = map[string]bool{}

		return
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	inSlot := map[string]bool{}
	maps.Copy(inSlot, s.inSlot)
	s.inSlot = nil

	err := slot.PeekCopy(ctx, s.conn, s.outbox, func(id string, _ pglogrepl.LSN) {
		if slices.Contains(ids, id) {
			inSlot[id] = true
		}
	})
	if err == nil {
		s.inSlot = inSlot
	}
}
