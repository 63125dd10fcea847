package forwarder

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/jackc/pglogrepl"
)

const (
	// feedbackInterval is how often a status update is sent to PostgreSQL.
	feedbackInterval = time.Second

	// replyDelay prevents a busy loop: a server that is shutting down responds to each status
	// update by requesting another.
	replyDelay = 10 * time.Millisecond

	// finishTimeout is how long PostgreSQL gets for each of the last writes of a session.
	finishTimeout = 2 * time.Second
)

// feedback sends the standby status updates that advance the slot. It is independent of the queue,
// so that backpressure never causes PostgreSQL to time out the connection.
//
// Any goroutine may call advance, confirmableLSN and requestSend. Only one may send.
type feedback struct {
	slot slotStream

	// onSent is called with the LSN of each update.
	onSent func(pglogrepl.LSN)

	lsn       atomic.Uint64
	requested chan struct{}
}

func newFeedback(slot slotStream, onSent func(pglogrepl.LSN)) *feedback {
	f := &feedback{
		slot:      slot,
		onSent:    onSent,
		requested: make(chan struct{}, 1),
	}
	f.advance(slot.Server().ConfirmedLSN)

	return f
}

// advance sets the LSN that the next update confirms.
func (f *feedback) advance(lsn pglogrepl.LSN) {
	f.lsn.Store(uint64(lsn))
}

func (f *feedback) confirmableLSN() pglogrepl.LSN {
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
		requestReply := false

		select {
		case <-done:
			return nil
		case <-drainCtx.Done():
			return nil
		case <-f.requested:
			sleep(ctx, replyDelay)
		case <-ticker.C:
			// The reply shows the reader that an idle server is still alive.
			requestReply = true
		}

		if err := f.send(requestReply); err != nil {
			return err
		}
	}
}

func (f *feedback) send(requestReply bool) error {
	lsn := f.confirmableLSN()
	if err := f.slot.SendStatus(lsn, requestReply); err != nil {
		return err
	}

	f.onSent(lsn)

	return nil
}

// finish sends a last update and ends replication. The reader must have returned. Errors are
// ignored: if PostgreSQL misses the update, the next session fast-forwards past a few more events.
func (f *feedback) finish() {
	if err := f.send(false); err == nil {
		_ = f.slot.Finish(finishTimeout)
	}
}
