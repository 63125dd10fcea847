package forwarder

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// resumePublisher returns a publisher that continues where earlier sessions have stopped.
//
// The slot alone cannot tell where that is: it resends events that are already published, and does
// not know if the stream has lost some. The ledger in PostgreSQL can. Each of its receipts names
// delivered events and the high-water mark, which is the stream's newest event at that time. The
// ledger also lists the owed events, which have to be published from the table, as after a loss or
// for a replay.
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

// resumeTimeout is generous because rewinding the receipts of a large stream takes a while.
const resumeTimeout = 2 * time.Minute

// newPublisher returns a publisher whose high-water mark is that of the newest receipt.
func (s *session) newPublisher(window *window, newest ledger.Receipt, lastOwed decode.Position) *publisher {
	receipts := ledger.NewRecorder(newest, s.origin.Timeline, s.feedback.advance)
	batcher := newBatcher(s.cfg.MaxInFlight, s.cfg.MaxRate)

	observer := &publishObserver{
		reporting:  s.report,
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
		recent:   &batcher.recent,
		receipts: receipts,
		observer: observer,
	}

	return &publisher{
		state:    synchronizing,
		window:   window,
		view:     view,
		gate:     &replicationGate{standbys: s.feedback.standbys, board: s.report.board, hints: s.report.hints, log: s.log},
		batcher:  batcher,
		retry:    &retryPolicy{backoff: newBackoff()},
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
	// Load the dead letters of all events that may arrive. Owed events can precede the slot, but not
	// the mark. If the mark is from a former cluster, its local position is zero, and all dead letters
	// are loaded.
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
		window.supersededLSN = s.resumption.RecordedLSN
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

	if err := s.ledger.Acquire(ctx, s.origin.slotHold()); err != nil {
		return err
	}

	s.isRecorded = true
	s.resumption, err = s.ledger.Resume(ctx, s.origin.slotHold(), s.fingerprint)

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

// planRestore returns the position after which the restorer supplies owed events, and prepares the
// publisher for them. The high-water mark must be up to date.
func (p *publisher) planRestore() (after decode.Position) {
	after = p.view.mark.localPosition()

	// Messages that were consumed before their receipt was written need their events again.
	if inferred := p.view.inference; inferred != nil {
		after = inferred.after
	}

	switch {
	case p.view.lastOwed == decode.Position{}:
		// Nothing is owed, except perhaps for requests that have yet to be placed.

	case after.Compare(p.view.lastOwed) >= 0:
		// The mark has passed everything that is owed. Any new receipt deletes the owed ones, and an
		// inference writes its own.
		if p.view.inference == nil {
			p.receipts.Add(p.view.mark.Mark)
		}

	case after.Compare(p.window.nextPosition) < 0:
		// The stream has been rolled back to 100, say, and the slot is at 300. The window expects the
		// slot's first event, but the owed one at 200 will arrive before it.
		p.window.continueAfter(after)
		p.resumeFromMark()
	}

	return after
}
