package forwarder

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// adoptStream prepares a session for a stream that has been restored from a backup, or copied. It
// returns the receipt, the record of a delivery in PostgreSQL, from which the publisher continues.
// If the stream has not been replaced, it returns its argument newest.
//
// Say that the events A, B and C are owed, which means that they have to be published again because
// their stream was lost. An operator then supplies a copy that has only A and C. The publisher
// resumes after C, and never sends B. If B still has a row, the periodic audit of the table finds it.
// If the row is gone, this is the last chance to notice the loss.
func (s *session) adoptStream(ctx context.Context, newest ledger.Receipt, status sink.StreamStatus) (ledger.Receipt, error) {
	if newest.Mark.IsOfStream(status) || !status.RemovesOnlyOldest() {
		return newest, nil
	}

	oldest, err := ledger.ReadOldestEvent(ctx, s.stream, s.cfg.Source)
	if err != nil || oldest == (ledger.OldestEvent{}) {
		return newest, err
	}

	absent, err := s.findOwedWithoutMessage(ctx, oldest.Position(), newest.Mark.Sequence+1, status.LastSequence)
	if err != nil {
		return ledger.Receipt{}, err
	}

	if err := s.recordLostIfRowDeleted(ctx, absent); err != nil {
		return ledger.Receipt{}, err
	}

	return s.ledger.AdoptStream(ctx, newest, status, oldest)
}

// findOwedWithoutMessage returns the events like B: they are owed because a stream has lost them, and
// the publisher is going to skip them, but no message from firstSequence to lastSequence has their
// ID. It ignores the events up to the position after.
func (s *session) findOwedWithoutMessage(ctx context.Context, after decode.Position, firstSequence, lastSequence uint64) ([]ledger.Event, error) {
	page, err := s.ledger.OwedAfter(ctx, after)
	if err != nil || len(page) == 0 {
		return nil, err
	}

	var (
		present ledger.IDSet
		last    decode.Position
		absent  []ledger.Event
	)

	err = s.stream.Scan(ctx, firstSequence, lastSequence, func(m *stream.MessageInfo) error {
		present.Add(m.EventID)

		if m.Source == s.origin.source() {
			last, _ = decode.ParsePosition(m.Position) // The session fails later if it is invalid.
		}

		return nil
	})

	for err == nil && len(page) > 0 && after.Compare(last) < 0 {
		for _, event := range eventsAfter(page, after) {
			isPassed := event.isRestored && event.Position.Compare(last) < 0
			if isPassed && !present.Contains(event.ID) {
				absent = append(absent, event.Event)
			}
		}

		after = page[len(page)-1].Mark.Position
		page, err = s.ledger.OwedAfter(ctx, after)
	}

	return absent, err
}

// recordLostIfRowDeleted opens an incident, which an operator has to acknowledge, for the events
// whose rows are gone. It ignores replays, which only repeat an event that has been delivered before.
func (s *session) recordLostIfRowDeleted(ctx context.Context, events []ledger.Event) error {
	var lost []ledger.Event

	for len(events) > 0 {
		ids := make([]string, min(len(events), maxRowsPerRead))
		for i := range ids {
			ids[i] = events[i].ID
		}

		rows, err := s.table.readRows(ctx, ids)
		if err != nil {
			return err
		}

		for i, row := range rows {
			if row == nil && ledger.Reason(events[i].Republished) != ledger.ReasonReplay {
				lost = append(lost, events[i])
			}
		}

		events = events[len(rows):]
	}

	if len(lost) > 0 {
		s.log.Error("events lost", "code", fault.CodeIncident, "events", len(lost),
			"reason", "the restored or copied stream does not have their messages, and their rows have been deleted",
			"hint", s.report.hints.command("status"))
	}

	return s.ledger.RecordIncident(ctx, ledger.Lost, lost)
}
