package forwarder

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// session runs the stages that deliver events while this process holds the replication slot. If one
// stage fails, all of them stop.
//
// The reader queues the events of the slot, merged with the owed ones, which have to be published
// from the table, as for a replay. The publisher sends them to the stream. The receipt writer records
// each delivery in the ledger in PostgreSQL, and only then does the feedback let the slot advance.
// The auditor searches the table for gaps: rows that the slot has missed.
//
// This file starts every goroutine of a session:
//
//	goroutine       owns                           ends when                       awaited by
//	(caller)        status updates to the slot     the publisher has returned
//	publisher       the stream and the window      the session stops and drains    session.run
//	reader          receiving from the slot        the session stops               session.run
//	receipt writer  flushing receipts              the publisher has returned      session.run
//	setup watcher   receiving inspections          the session stops               session.run
//	auditor         an SQL connection per audit    the session stops               session.run
//
// The only other goroutine of the package is that of the [stateReporter], which outlives sessions.
type session struct {
	dependencies
	cfg           *Config
	report        reporting
	confirmations confirmations
	inspections   inspections
	log           *slog.Logger

	// startedAt is when the setup was known to be in order. Earlier inspections are obsolete.
	startedAt time.Time

	origin   origin
	stream   streamConn
	reader   *reader
	queue    *queue
	feedback *feedback

	// fingerprint describes the table and its publication as of the start. If they change, the slot
	// may miss rows, so the session ends, and the next one looks for a gap.
	fingerprint outboxtable.Fingerprint

	// isRecorded means that the ledger knows of the session. The publisher's goroutine sets it.
	isRecorded bool

	goroutines sync.WaitGroup

	// stop ends the session. The first cause is its result.
	stop context.CancelCauseFunc

	// publisherDone is closed when the publisher has returned.
	publisherDone chan struct{}
}

func (f *Forwarder) newSession(ctx context.Context, slot slotStream, stream streamConn) (*session, error) {
	startedAt := time.Now()

	origin, err := newOrigin(&f.cfg, slot.Server())
	if err != nil {
		return nil, err
	}

	fingerprint, err := f.table.readFingerprint(ctx)
	if err != nil {
		return nil, err
	}

	standbys, err := f.watchStandbys(ctx, slot.Server())
	if err != nil {
		return nil, err
	}

	feedback := newFeedback(slot, standbys, f.recordConfirmed)
	reader := f.newReader(slot, origin.timelines, feedback)

	return &session{
		dependencies:  f.dependencies,
		cfg:           &f.cfg,
		report:        f.report,
		log:           f.log,
		origin:        origin,
		stream:        stream,
		reader:        reader,
		queue:         newQueue(f.cfg.MaxInFlightBytes, &reader.recycled),
		feedback:      feedback,
		fingerprint:   fingerprint,
		confirmations: f.confirmations,
		inspections:   f.inspections,
		startedAt:     startedAt,
		publisherDone: make(chan struct{}),
	}, nil
}

// run delivers events and reports their progress to PostgreSQL, until a stage fails or ctx is
// canceled. It then waits up to ShutdownTimeout for the events in flight, and returns the cause.
func (s *session) run(ctx context.Context) error {
	ctx, s.stop = context.WithCancelCause(ctx)
	defer s.stop(nil)

	// drainCtx outlives ctx, so that work in progress can complete.
	drainCtx, abortDrain := context.WithCancel(context.WithoutCancel(ctx))
	defer abortDrain()

	s.start(func() error { return s.watchSetup(ctx) })

	s.goroutines.Go(func() {
		// The cause must be set before the other stages learn that the publisher has returned.
		defer close(s.publisherDone)

		s.runStage(func() error { return s.deliver(ctx, drainCtx) })
	})

	if err := s.feedback.run(ctx, s.publisherDone, s.cfg.ShutdownTimeout); err != nil {
		s.fail(err)
	}

	abortDrain()
	s.goroutines.Wait()

	if s.isRecorded {
		s.confirmations.report(s.origin, s.feedback.processedLSN())
	}

	s.feedback.finish(ctx)

	return context.Cause(ctx)
}

// deliver determines where delivery stopped, starts the other stages, and runs the publisher.
func (s *session) deliver(ctx, drainCtx context.Context) error {
	point, err := s.resume(ctx)
	if err != nil {
		return err
	}

	publisher := s.newPublisher(point.window, point.newest, point.lastOwed)
	restorer := s.newRestorer(publisher.receipts)

	// The writer has to run first: publisher.start may add more receipts than can be buffered.
	s.startReceiptWriter(drainCtx, restorer)

	if err := publisher.start(ctx); err != nil {
		return err
	}

	// Only now is it known which of the owed events an earlier leader has published.
	restorer.markAtStart = publisher.view.mark.localPosition()
	restorer.lastOwed = point.lastOwed
	restorer.loaded = publisher.view.lastAccountedFor()
	publisher.clearOwedOrRewindWindow(restorer.loaded)

	s.report.board.inheritFailure(s.lastReport(ctx))

	s.startReader(ctx, restorer, point.Resumption)
	defer publisher.observer.republishing.suspend(s.log)

	return publisher.run(ctx, drainCtx)
}

func (s *session) startReceiptWriter(drainCtx context.Context, restorer *restorer) {
	writer := &receiptWriter{
		recorder: restorer.receipts,
		ledger:   s.ledger,
		feedback: s.feedback,
		tasks:    s.report.tasks,
		onHead:   restorer.noteRequest,
	}

	s.start(func() error {
		// The last receipt is written after the publisher has drained.
		ctx, cancel := withGracePeriod(drainCtx, finishTimeout)
		defer cancel()

		return writer.run(ctx, s.publisherDone)
	})
}

// startReader starts the goroutine that queues events, which in turn starts the auditor. If the slot
// may have missed rows since the last session, it searches for them first, so that they precede newer
// events.
func (s *session) startReader(ctx context.Context, restorer *restorer, resumption ledger.Resumption) {
	auditor := &auditor{
		reporting: s.report,
		table:     s.table,
		receipts:  restorer.receipts,
		caughtUp:  func() bool { return s.feedback.processedLSN() >= s.origin.WALEndLSN },
		log:       s.log,
	}

	s.reader.silence.isServerWorking = func() bool { return s.slotWatcher.isSenderWorking(ctx, s.origin.WalsenderPID) }
	s.reader.onRelation = func(oid uint32, name decode.TableName) error { return s.checkRelation(ctx, oid, name) }
	s.reader.formerTableLSN = resumption.FormerTableLSN

	s.start(func() error {
		if resumption.IsInterrupted {
			auditor.recoverRecent(ctx)
		}

		s.start(func() error {
			auditor.run(ctx)

			return nil
		})

		if err := restorer.start(ctx); err != nil {
			return fmt.Errorf("publish events from the table: %w", err)
		}

		return s.queueReadError(ctx, s.reader.run(ctx, s.queue, restorer))
	})
}

// queueReadError makes an error of the reader take effect after the events that precede it. The slot may be
// replaced next, and events whose rows have been deleted exist nowhere else.
//
// The loss of the connection is returned instead, which ends the session at once. The next session receives
// the same events again, and another forwarder or another server may already have taken over.
func (s *session) queueReadError(ctx context.Context, err error) error {
	if err == nil || isConnectionLoss(err) {
		return err
	}

	s.queue.put(ctx, change{readErr: err})

	return nil
}

// isConnectionLoss reports whether PostgreSQL has gone away or has ended a connection, as opposed to having
// failed a command.
func isConnectionLoss(err error) bool {
	if serverErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return serverErr.SeverityUnlocalized == "FATAL" || serverErr.SeverityUnlocalized == "PANIC"
	}

	return errors.Is(err, replication.ErrStreamEnded) || classify(err).Code == fault.CodePostgresUnreachable
}

// start runs a stage in a goroutine that run waits for.
func (s *session) start(stage func() error) {
	s.goroutines.Go(func() { s.runStage(stage) })
}

// runStage stops the session if the stage fails or panics. A new session is safe even after a
// panic, because only finished events have been confirmed.
func (s *session) runStage(stage func() error) {
	defer func() {
		if value := recover(); value != nil {
			s.log.Error("panic: please report it", "panic", fmt.Sprint(value), "stack", string(debug.Stack()))
			s.stop(fault.NewTransient(fmt.Sprintf("panic: %v", value), "", nil))
		}
	}()

	if err := stage(); err != nil {
		s.fail(err)
	}
}

// fail stops the session. The outage begins now, although the stages may take seconds to end.
func (s *session) fail(err error) {
	s.report.state.beginOutage(time.Now())
	s.stop(err)
}
