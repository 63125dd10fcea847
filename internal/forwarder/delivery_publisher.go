package forwarder

import (
	"context"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// publisher publishes the events of one session in commit order, without repeating those that the
// stream already has. It is not safe for concurrent use.
//
// It is a state machine that compares two places in the log of events: the head of the window, which
// is the next event to publish, and the high-water mark, which is the newest event in the stream.
// Each acknowledged event is added to a receipt, a record of its delivery in PostgreSQL. The
// replication slot advances past the event only once that receipt is stored.
type publisher struct {
	state publisherState

	// window is the publisher's place in the log of events, and view.mark is the stream's. In the state
	// publishing, the mark precedes every event in the window.
	window *window
	view   *streamView

	passed  passedEvents
	gate    *replicationGate
	batcher *batcher
	retry   *retryPolicy

	// eventBuffer saves recordAck an allocation per batch.
	eventBuffer []ledger.Event

	// The remaining fields do not change during a session.
	origin      origin
	stream      streamConn
	receipts    *ledger.Recorder
	deadLetters *deadLetterWriter
	observer    *publishObserver
	log         *slog.Logger
}

const (
	// streamCheckInterval is how often the stream is checked while nothing is being published.
	streamCheckInterval = 3 * time.Second

	// firstEventDelay is how long a new session waits for an event before it considers itself idle.
	firstEventDelay = 100 * time.Millisecond

	// failureCheckInterval replaces streamCheckInterval until an earlier failure is known to be
	// resolved.
	failureCheckInterval = 300 * time.Millisecond
)

var errReceiptsPending = &fault.Error{
	Class: fault.Transient,
	Code:  fault.CodeReceiptsFailing,
	What:  "the slot cannot be read any further, and the last receipts could not be stored",
}

// errOvertaken ends a session during which another leader has published, as when this process was
// frozen. That leader may have stored dead letters which this session does not know of, so to
// continue could publish events that have to wait for them.
var errOvertaken = fault.NewTransient("another leader has published events since this process acquired the slot", "", nil)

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

// publisherState describes how the next event relates to the high-water mark. Its transitions are:
//
//	from             to               when
//	synchronizing    publishing       the mark is before the next event
//	synchronizing    fast-forwarding  the mark is at or after the next event
//	fast-forwarding  publishing       the slot has reached the mark
//	any              synchronizing    a step has failed, or the NATS connection has changed
type publisherState uint8

const (
	// synchronizing means that the mark may be stale and has to be read from the stream. Every
	// session starts in this state, and returns to it after a failure: a failed publish may have stored
	// part of its batch, and a server that has restarted may have lost messages.
	synchronizing publisherState = iota

	// fastForwarding means that the slot is resending events that are already stored.
	fastForwarding

	// publishing means that the next event is not in the stream.
	publishing
)

// becomeSynchronizing stops trusting the mark. A failed publish may have stored part of its batch,
// and a server that has restarted may have lost messages.
func (p *publisher) becomeSynchronizing() {
	p.state = synchronizing
}

// becomeFastForwarding starts to discard the events up to the mark, which must be up to date.
func (p *publisher) becomeFastForwarding() {
	p.state = fastForwarding
}

// becomePublishing starts to publish from the head of the window. The mark must be up to date and
// precede the next event.
func (p *publisher) becomePublishing() {
	p.state = publishing
}

// run publishes queued events until ctx is canceled. A publish in progress is aborted only by
// drainCtx. An error ends the session. If the reader fails, run first delivers the events before the
// failure.
func (p *publisher) run(ctx, drainCtx context.Context) error {
	defer p.logAlreadyStored()
	defer p.gate.endWait("this process is releasing the slot, and the events are left to the next leader")

	p.view.end.nextCheckAt = time.Now().Add(firstEventDelay)

	for ctx.Err() == nil {
		if p.hasReachedReadError() {
			return p.finishAtReadError(ctx)
		}

		startedAt := time.Now()

		err := p.step(ctx, drainCtx)
		if err == nil || ctx.Err() != nil {
			continue
		}

		p.becomeSynchronizing()

		if err := p.backOff(ctx, err, startedAt); err != nil {
			return err
		}
	}

	// The commit of the last stored event may still be queued.
	p.window.fill()
	p.allowSlotToAdvance()

	return nil
}

// hasReachedReadError reports whether the reader has failed, and the publisher has dealt with every
// event that came before the failure.
func (p *publisher) hasReachedReadError() bool {
	return p.window.readErr != nil && p.window.isEmpty() && p.state != synchronizing && !p.canEndFastForwarding()
}

// canEndFastForwarding reports whether fast-forwarding is complete even if no further event arrives.
func (p *publisher) canEndFastForwarding() bool {
	return p.state == fastForwarding && p.hasPassedOwedMark()
}

// finishAtReadError waits for the receipts, and returns the reader's error. That error may cause the
// slot to be replaced, and rows without a receipt would then be published again. So it returns
// errReceiptsPending instead if the receipts cannot be stored.
func (p *publisher) finishAtReadError(ctx context.Context) error {
	p.allowSlotToAdvance()

	ctx, cancel := context.WithTimeout(ctx, receiptTimeout)
	defer cancel()

	if err := p.receipts.Sync(ctx); err != nil {
		return errReceiptsPending
	}

	return p.window.readErr
}

// step performs the next action of the current state, and the transition that results from it.
func (p *publisher) step(ctx, drainCtx context.Context) error {
	p.window.fill()
	p.allowSlotToAdvance()

	// After a failover, the mark may never be reached, so the end of the backlog has to log the totals.
	if caughtUp := p.window.tracker.ConfirmableLSN() >= p.origin.WALEndLSN; caughtUp {
		p.logAlreadyStored()
		p.observer.failover.noteCaughtUp()
	}

	select {
	case <-p.stream.Changed():
		p.becomeSynchronizing()
	default:
	}

	switch {
	case p.state == synchronizing:
		return p.stepSynchronizing(drainCtx)
	case p.canEndFastForwarding():
		return p.stepFastForwarding(drainCtx)
	case p.hasReachedReadError():
		return nil
	case p.isEventAtMarkAbsent():
		return p.origin.missingEventError(p.view.mark.Mark)
	case p.window.isEmpty():
		return p.waitForEvents(ctx)
	case p.state == fastForwarding:
		return p.stepFastForwarding(drainCtx)
	default:
		return p.stepPublishing(ctx, drainCtx)
	}
}

// start takes the first step of the session, which finds out how far earlier leaders have got.
func (p *publisher) start(ctx context.Context) error {
	if err := p.view.refreshMark(ctx); err != nil {
		return err
	}

	// What has been read back so far is the work of earlier sessions.
	p.view.isOvertaken = false
	p.resumeFromMark()

	return nil
}

// clearOwedOrRewindWindow prepares a publisher that has just started for the owed events after a
// position. Those are the events that the [restorer] supplies from the table, as for a replay.
func (p *publisher) clearOwedOrRewindWindow(after decode.Position) {
	switch {
	case p.view.lastOwed == nothingOwed:
		// There is nothing to prepare for.

	case after.Compare(p.view.lastOwed) >= 0:
		// An earlier leader has published all owed events. Any new receipt clears them from the ledger,
		// and an active inference is going to add one anyway.
		if !p.view.inference.isActive {
			p.receipts.Add(p.view.mark.Mark)
		}

	case after.Compare(p.window.nextPosition) < 0:
		// The stream has been rolled back to 100, say, and the slot is at 300. The window expects the
		// slot's first event, but the owed one at 200 will arrive before it.
		p.window.continueAfter(after)
		p.resumeFromMark()
	}
}

func (p *publisher) stepSynchronizing(ctx context.Context) error {
	if err := p.view.refreshMark(ctx); err != nil {
		return err
	}

	if p.view.isOvertaken {
		return errOvertaken
	}

	p.resumeFromMark()

	return nil
}

// resumeFromMark enters the state that the mark calls for, which must be up to date.
func (p *publisher) resumeFromMark() {
	if p.view.mark.precedes(p.window.nextPosition) {
		p.becomePublishing()
	} else {
		p.becomeFastForwarding()
	}
}

func (p *publisher) stepPublishing(ctx, drainCtx context.Context) error {
	admitted := p.gate.admitted(p.window.entries)
	if len(admitted) == 0 {
		return p.waitForStandbys(ctx)
	}

	p.gate.reportAdmitted(admitted, p.window.entries)

	head := p.window.head()

	if hasRefreshed := p.deadLetters.refreshLimits(ctx, head); hasRefreshed {
		p.becomeSynchronizing()

		return nil
	}

	if p.window.isUnpublishable(head) {
		if err := p.deadLetters.storeUnpublishable(drainCtx, admitted); err != nil {
			return err
		}

		p.recordSuccess()
	}

	if err := p.receipts.WaitForCapacity(ctx); err != nil {
		return err
	}

	return p.publishBatch(ctx, drainCtx, admitted)
}

// waitForEvents blocks until the reader queues a change or the stream needs attention.
func (p *publisher) waitForEvents(ctx context.Context) error {
	checkDue := time.NewTimer(time.Until(p.view.end.nextCheckAt))
	defer checkDue.Stop()

	select {
	case c := <-p.window.queue.changes:
		p.window.add(c)
	case <-p.stream.Changed():
		p.becomeSynchronizing()
	case <-checkDue.C:
		return p.refreshWhileIdle(ctx)
	case <-ctx.Done():
	}

	return nil
}

// refreshWhileIdle detects an outage or a rollback while no publish would reveal it. It updates the
// view of the stream and the forwarder's state, and schedules its own next call.
func (p *publisher) refreshWhileIdle(ctx context.Context) error {
	p.view.end.nextCheckAt = time.Now().Add(streamCheckInterval)

	status, err := p.view.verifyAndRecordMark(ctx)
	if err != nil {
		return err
	}

	if isLate, err := p.view.endsInLateMessage(ctx, status); err != nil || isLate {
		p.becomeSynchronizing()

		return err
	}

	if p.state == publishing {
		p.view.recordIdle(status)
	}

	if p.mayFailAgain() {
		p.observer.state.keepRunning()
		p.view.end.nextCheckAt = time.Now().Add(failureCheckInterval)

		return nil
	}

	p.recordSuccess()

	return nil
}

// mayFailAgain reports whether it is too early to declare an earlier failure resolved. Say that the
// last session failed at a huge row. This one looks idle for the seconds that PostgreSQL takes to get
// there.
func (p *publisher) mayFailAgain() bool {
	status := p.observer.board.snapshot()

	// The status reports a long wait for a standby server, and the earlier failure must not hide that.
	if !status.hasUnresolvedFailure() || !status.WaitingForStandbySince.IsZero() {
		return false
	}

	readLSN := max(p.window.endLSN, p.origin.ConfirmedLSN)

	return !p.window.isEmpty() || readLSN < p.origin.WALEndLSN
}

// recordSuccess resets the backoff and enters [Streaming]: events are being delivered, or none are waiting.
func (p *publisher) recordSuccess() {
	p.retry.reset()
	p.observer.state.enterStreaming(p.stream.Mode(p.view.end.expectedSequence()), 0)
}

// allowSlotToAdvance allows the slot to pass the finished events once their receipts are stored.
// It also updates the age of the backlog in the status.
func (p *publisher) allowSlotToAdvance() {
	p.window.tracker.Replicated(p.gate.standbys.durableLSN())
	p.receipts.Release(p.window.tracker.ConfirmableLSN())
	p.observer.board.setOldest(p.window.oldestCommitTime())
}
