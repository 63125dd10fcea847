package forwarder

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// resumeTimeout is generous because rewinding the receipts of a large stream takes a while.
const resumeTimeout = 2 * time.Minute

// resumePublisher returns a publisher that continues from the dead letters and receipts that
// earlier sessions have stored in PostgreSQL.
func (s *session) resumePublisher(ctx context.Context) (*publisher, error) {
	ctx, cancel := context.WithTimeout(ctx, resumeTimeout)
	defer cancel()

	if err := s.resumeLedger(ctx); err != nil {
		return nil, err
	}

	newest, err := s.reconcileReceipts(ctx)
	if err != nil {
		return nil, err
	}

	lastOwed, err := s.ledger.LastOwed(ctx)
	if err != nil {
		return nil, err
	}

	window, err := s.resumeWindow(ctx, newest.Mark, lastOwed)
	if err != nil {
		return nil, err
	}

	return s.newPublisher(window, newest, lastOwed), nil
}

// newPublisher returns a publisher whose high-water mark is that of the newest receipt.
func (s *session) newPublisher(window *window, newest ledger.Receipt, lastOwed decode.Position) *publisher {
	receipts := ledger.NewRecorder(newest, s.origin.Timeline, s.feedback.advance)
	batcher := newBatcher(s.cfg.MaxInFlight, s.cfg.MaxRate)

	observer := &publishObserver{
		board:      s.report.board,
		state:      s.report.state,
		counter:    s.report.counter,
		failover:   s.report.failover,
		hints:      s.report.hints,
		log:        s.log,
		tracer:     s.cfg.tracer(),
		streamName: s.cfg.Stream,
	}

	view := &streamView{
		mark:     highWaterMark{Mark: newest.Mark, localSystemID: s.origin.SystemID},
		end:      streamEnd{idleAt: newest.IdleAt},
		orphans:  orphanFinder{origin: s.origin, stream: s.stream, table: s.table, incidents: s.ledger},
		lastOwed: lastOwed,
		origin:   s.origin,
		stream:   s.stream,
		window:   window,
		batcher:  batcher,
		receipts: receipts,
		observer: observer,
	}

	return &publisher{
		state:    synchronizing,
		window:   window,
		view:     view,
		gate:     &replicationGate{standbys: s.feedback.standbys, board: s.report.board, hints: s.report.hints, log: s.log},
		batcher:  batcher,
		retry:    newRetryPolicy(),
		origin:   s.origin,
		stream:   s.stream,
		receipts: receipts,
		deadLetters: &deadLetterWriter{
			store:    s.deadLetters,
			ledger:   s.ledger,
			receipts: receipts,
			stream:   s.stream,
			window:   window,
			origin:   s.origin,
			observer: observer,
		},
		observer: observer,
		log:      s.log,
	}
}

// resumeWindow returns a window that omits the events which earlier sessions have dealt with.
func (s *session) resumeWindow(ctx context.Context, mark ledger.Mark, lastOwed decode.Position) (*window, error) {
	// Owed events follow the mark, but may precede the slot. All events follow the mark of a former cluster.
	fromLSN := s.origin.ConfirmedLSN

	if lastOwed != (decode.Position{}) {
		local := highWaterMark{Mark: mark, localSystemID: s.origin.SystemID}
		fromLSN = min(fromLSN, local.localPosition().CommitLSN, lastOwed.CommitLSN)
	}

	deadLetters, storedLSN, err := s.deadLetters.loadDeadLetters(ctx, s.origin.source(), fromLSN)
	if err != nil {
		return nil, fmt.Errorf("read dead letters: %w", err)
	}

	window := newWindow(s.queue, s.cfg.MaxInFlight, s.origin.slotPosition())
	window.omitDeadLetters(deadLetters, storedLSN)

	if s.origin.slotPredatesPromotion() {
		window.omitSettled(s.resumption.RecordedLSN)
	}

	return window, nil
}

// resumeLedger records the start of the session in the ledger. It first checks the identity of the
// database, because the record overwrites the evidence that the database was restored from a backup.
func (s *session) resumeLedger(ctx context.Context) (err error) {
	identity := reconcile.IdentityOptions{RefuseNewCluster: !s.cfg.AcceptNewCluster}
	if err := s.setup.checkIdentity(ctx, s.stream, identity); err != nil {
		return err
	}

	if err := s.ledger.Acquire(ctx, s.origin.session()); err != nil {
		return err
	}

	s.isRecorded = true
	s.resumption, err = s.ledger.Resume(ctx, s.origin.session(), s.fingerprint)

	return err
}

// reconcileReceipts returns the newest receipt that agrees with the stream. If the stream has been
// rolled back, it makes the receipts of the lost messages owed before their sequences can be reused.
func (s *session) reconcileReceipts(ctx context.Context) (ledger.Receipt, error) {
	continuity, err := ledger.CheckContinuity(ctx, s.ledger, s.stream)
	if err != nil {
		return ledger.Receipt{}, err
	}

	if continuity.Outcome == ledger.Recreated {
		return ledger.Receipt{}, rules.ContinuityError(s.cfg.Outbox, continuity)
	}

	if continuity.Outcome == ledger.Intact {
		return s.adoptStream(ctx, continuity.Newest, continuity.Stream)
	}

	if err := s.ledger.Rewind(ctx, continuity, ledger.Owed); err != nil {
		return ledger.Receipt{}, err
	}

	s.log.Warn("stream rolled back",
		"stream", s.cfg.Stream,
		"acknowledged_sequence", continuity.Newest.Mark.Sequence,
		"last_sequence", continuity.Stream.LastSequence,
		"effect", "the missing events are republished from the table before newer ones")

	return s.adoptStream(ctx, continuity.Rewound(ledger.Owed), continuity.Stream)
}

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
