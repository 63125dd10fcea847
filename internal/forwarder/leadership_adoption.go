package forwarder

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// The leader passes every owed event that precedes the newest message of a restored or copied stream. That stream may
// have had a hole, which a copy does not even show. If the event has a row, the audit finds it without a receipt. If it
// has none, this is the last chance to notice.

// adoptStream returns the receipt from which to continue in a stream that may have been restored or copied.
func (s *session) adoptStream(ctx context.Context, newest ledger.Receipt, status sink.StreamStatus) (ledger.Receipt, error) {
	if newest.Mark.IsOfStream(status) || !status.RemovesOnlyOldest() {
		return newest, nil
	}

	oldest, err := ledger.ReadOldestEvent(ctx, s.stream, s.cfg.Source)
	if err != nil || oldest == (ledger.OldestEvent{}) {
		return newest, err
	}

	absent, err := s.findAbsent(ctx, oldest.Position(), newest.Mark.Sequence+1, status.LastSequence)
	if err != nil {
		return ledger.Receipt{}, err
	}

	if err := s.recordRowless(ctx, absent); err != nil {
		return ledger.Receipt{}, err
	}

	return s.ledger.AdoptStream(ctx, newest, status, oldest)
}

// findAbsent returns the once stored events after a position that should be among some messages, but are not.
func (s *session) findAbsent(ctx context.Context, after decode.Position, firstSequence, lastSequence uint64) ([]ledger.Event, error) {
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

// recordRowless opens an incident for those of the events whose rows are gone. A replay only repeats an event.
func (s *session) recordRowless(ctx context.Context, events []ledger.Event) error {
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
