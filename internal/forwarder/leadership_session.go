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
// This file starts every goroutine of the package:
//
//	goroutine       owns                           ends when                       awaited by
//	(caller)        status updates to the slot     the publisher has returned
//	publisher       the stream and the window      the session stops and drains    session.run
//	reader          receiving from the slot        the session stops               session.run
//	receipt writer  flushing receipts              the publisher has returned      session.run
//	setup watcher   receiving inspections          the session stops               session.run
//	auditor         an SQL connection per audit    the session stops               session.run
//	state reporter  the leader's stored state      the forwarder has stopped       Forwarder.run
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

	// isRecorded means that the ledger knows of the session. It and resumption are set before the reader starts.
	isRecorded bool
	resumption ledger.Resumption

	goroutines sync.WaitGroup

	// stop ends the session. The first cause is its result.
	stop context.CancelCauseFunc

	// publisherDone is closed when the publisher has returned.
	publisherDone chan struct{}
}

// lastReportTimeout is how long a stopped forwarder waits for an unresponsive PostgreSQL.
const lastReportTimeout = time.Second

// errPublicationChanged ends a session whose slot may be missing rows.
var errPublicationChanged = fault.NewTransient("the publication or the type of the event ID has changed", "", nil)

// errFormerTableEnded ends a session that has published the last events of a table that was replaced. The ledger
// has to adopt the new table before any event of that one gets a receipt; see [reconcile.AdoptTable].
var errFormerTableEnded = fault.NewTransient("the table has been replaced", "", nil)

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
	publisher, err := s.resumePublisher(ctx)
	if err != nil {
		return err
	}

	restorer := s.newRestorer(publisher.receipts)

	// Synchronizing may read back more events than the recorder can buffer.
	s.startReceiptWriter(drainCtx, restorer)

	if err := publisher.start(ctx); err != nil {
		return err
	}

	// Only now is it known which of the owed events an earlier leader has published.
	restorer.markAtStart = publisher.view.mark.localPosition()
	restorer.lastOwed = publisher.view.lastOwed
	restorer.loaded = publisher.planRestore()

	s.report.board.setPredecessor(s.lastReport(ctx))

	s.startReader(ctx, restorer)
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

func (s *session) newRestorer(receipts *ledger.Recorder) *restorer {
	return &restorer{
		ledger:      s.ledger,
		table:       s.table,
		deadLetters: s.deadLetters,
		receipts:    receipts,
		encoder:     s.reader.encoder,
		queue:       s.queue,
		origin:      s.origin,
		counter:     s.report.counter,
		hints:       s.report.hints,
		log:         s.log,
		rowsPerRead: initialRowsPerRead,
	}
}

// startReader starts the goroutine that queues events, which in turn starts the auditor. If the slot
// may have missed rows since the last session, it searches for them first, so that they precede newer
// events.
func (s *session) startReader(ctx context.Context, restorer *restorer) {
	auditor := &auditor{
		reporting: s.report,
		table:     s.table,
		receipts:  restorer.receipts,
		caughtUp:  func() bool { return s.feedback.processedLSN() >= s.origin.WALEndLSN },
		log:       s.log,
	}

	s.reader.silence.isServerWorking = func() bool { return s.slotWatcher.isSenderWorking(ctx, s.origin.WalsenderPID) }
	s.reader.onRelation = func(oid uint32, name decode.TableName) error { return s.checkRelation(ctx, oid, name) }
	s.reader.formerTableLSN = s.resumption.FormerTableLSN

	s.start(func() error {
		if s.resumption.IsInterrupted {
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
// It returns a lost connection instead, which ends the session at once. The next one receives the same events
// again, and another forwarder or another server may already have taken over.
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

// checkRelation is called when the slot describes a table, which it does before the first row after
// any change of the table or the publication.
//
// Say that the table was out of the publication while A was inserted, and is back when B is. Ending
// the session before B lets the next one find A and publish it first. If the fingerprint cannot be
// read, delivery continues, and the setup watcher notices the change.
func (s *session) checkRelation(ctx context.Context, oid uint32, name decode.TableName) error {
	// If the table has been replaced, the first row of the new one ends the events of the former one.
	// Rows from before its rename do not count: the former table was still in use then.
	isNewTable := oid == s.fingerprint.TableOID && name == s.cfg.Table
	if isNewTable && s.resumption.FormerTableLSN != 0 {
		return errFormerTableEnded
	}

	current, err := s.table.readFingerprint(ctx)
	if err == nil && current != s.fingerprint {
		return errPublicationChanged
	}

	return nil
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

// startStateReporter starts the one goroutine that outlives sessions. The returned function stops it,
// waiting for at most lastReportTimeout.
func (f *Forwarder) startStateReporter(ctx context.Context) (stop func()) {
	reporter := &stateReporter{
		ledger: f.ledger,
		host:   f.name,
		slot:   f.cfg.Slot,
		options: ledger.LeaderOptions{
			Prunes:             f.cfg.Retention > 0,
			DisableRecovery:    f.cfg.ReplaceSlot == nil,
			DisableStandbyWait: f.cfg.DisableStandbyWait,
		},
		board:         f.report.board,
		failover:      f.report.failover,
		confirmations: f.confirmations,
		log:           f.log,
	}

	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stopping := make(chan struct{})

	go func() {
		defer cancel()

		reporter.run(ctx, stopping)
	}()

	return func() {
		close(stopping)
		sleep(ctx, lastReportTimeout)
		cancel()
	}
}
