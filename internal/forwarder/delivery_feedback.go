package forwarder

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/replication"
)

// feedback sends the standby status updates that advance the replication slot. It is independent of
// the event queue, so that backpressure never causes PostgreSQL to time out the connection.
//
// An update has two LSNs. Every event before the processed LSN has been published or stored as a dead
// letter. The confirmed LSN lets PostgreSQL discard WAL, and follows the processed LSN only as far as
// the synchronous standby servers have got; see [standbyWatcher].
//
// Any goroutine may call advance, processedLSN and requestSend. Only one may send.
type feedback struct {
	slot     slotStream
	standbys *standbyWatcher

	// onSent is called after each update, with the LSN that the slot has been confirmed to.
	onSent func(pglogrepl.LSN)

	lsn       atomic.Uint64
	requested chan struct{}

	// The remaining fields belong to the sending goroutine. reportedLSN is the processed LSN of the
	// last update. pendingLSN is an earlier processed LSN that is confirmed once the standby servers
	// have it.
	reportedLSN  pglogrepl.LSN
	pendingLSN   pglogrepl.LSN
	confirmedLSN pglogrepl.LSN
}

const (
	// feedbackInterval is how often a status update is sent to PostgreSQL.
	feedbackInterval = time.Second

	// replyDelay prevents a busy loop: a server that is shutting down responds to each status
	// update by requesting another.
	replyDelay = 10 * time.Millisecond

	// finishTimeout is how long PostgreSQL gets for each of the last writes of a session.
	finishTimeout = 2 * time.Second
)

func newFeedback(slot slotStream, standbys *standbyWatcher, onSent func(pglogrepl.LSN)) *feedback {
	f := &feedback{
		confirmedLSN: slot.Server().ConfirmedLSN,
		standbys:     standbys,
		slot:         slot,
		onSent:       onSent,
		requested:    make(chan struct{}, 1),
	}
	f.advance(slot.Server().ConfirmedLSN)

	return f
}

// advance sets the processed LSN.
func (f *feedback) advance(lsn pglogrepl.LSN) {
	f.lsn.Store(uint64(lsn))
}

func (f *feedback) processedLSN() pglogrepl.LSN {
	return pglogrepl.LSN(f.lsn.Load())
}

// requestSend makes run send the next update without waiting for the interval.
func (f *feedback) requestSend() {
	notify(f.requested)
}

// run sends updates until done is closed, but for at most drainTimeout after ctx is canceled.
func (f *feedback) run(ctx context.Context, done <-chan struct{}, drainTimeout time.Duration) error {
	drainCtx, cancel := withGracePeriod(ctx, drainTimeout)
	defer cancel()

	ticker := time.NewTicker(feedbackInterval)
	defer ticker.Stop()

	for {
		kind := requestedUpdate

		select {
		case <-done:
			return nil
		case <-drainCtx.Done():
			return nil
		case <-f.requested:
			sleep(ctx, replyDelay)
		case <-ticker.C:
			kind = periodicUpdate
		}

		if err := f.send(drainCtx, kind); err != nil {
			return err
		}
		if err := f.standbys.fault(); err != nil {
			return err
		}
	}
}

// updateKind is the occasion of a status update.
type updateKind uint8

const (
	// requestedUpdate queries the server only if there is progress to confirm.
	requestedUpdate updateKind = iota

	// periodicUpdate always does, in order to notice a change of synchronous_standby_names. It also requests a
	// reply, which shows the reader that an idle server is still alive.
	periodicUpdate
)

// send sends one status update, which confirms as much as the standby servers allow.
func (f *feedback) send(ctx context.Context, kind updateKind) error {
	status := replication.Status{ProcessedLSN: f.processedLSN(), ReplyRequested: kind == periodicUpdate}

	if kind == periodicUpdate || status.ProcessedLSN != f.reportedLSN {
		limit := f.standbys.refreshConfirmationLimit(ctx)

		if lsn := f.takeConfirmable(status.ProcessedLSN, limit); lsn > f.confirmedLSN {
			status.ConfirmedLSN = lsn
		}
	}

	if err := f.slot.SendStatus(status); err != nil {
		return err
	}

	f.reportedLSN = status.ProcessedLSN
	f.confirmedLSN = max(f.confirmedLSN, status.ConfirmedLSN)
	f.onSent(f.confirmedLSN)

	return nil
}

// confirmNothing is below every LSN, so it never advances the slot.
const confirmNothing pglogrepl.LSN = 0

// takeConfirmable returns a processed LSN, current or pending, that is within the limit, or else
// confirmNothing. If it takes pendingLSN, then processedLSN becomes pending in turn. The limit itself
// must not be confirmed: it may lie between an event and the commit of its dead letter.
func (f *feedback) takeConfirmable(processedLSN, limit pglogrepl.LSN) pglogrepl.LSN {
	if processedLSN <= limit {
		return processedLSN
	}

	// On a busy server, the standby servers are always behind the newest processed LSN. Remembering one
	// value until they reach it lets the slot advance nevertheless.
	if earlierLSN := f.pendingLSN; earlierLSN <= limit {
		f.pendingLSN = processedLSN

		return earlierLSN
	}

	return confirmNothing
}

// finish sends a last update and ends replication. The reader must have returned. Errors are
// ignored: if PostgreSQL misses the update, the next session skips a few more stored events.
func (f *feedback) finish(ctx context.Context) {
	if err := f.send(context.WithoutCancel(ctx), requestedUpdate); err == nil {
		_ = f.slot.Finish(finishTimeout)
	}
}
