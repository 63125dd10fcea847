package forwarder

import (
	"context"
	"sync"

	"github.com/jackc/pglogrepl"
	"golang.org/x/sync/semaphore"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const (
	maxQueuedChanges = 4096

	// maxRecycledBytes prevents a small event from retaining the buffers of a large one.
	maxRecycledBytes = 8 << 10
)

// change is what the reader passes to the publisher. At most one field is set.
type change struct {
	entry *entry

	// endLSN is an LSN before which the slot has no further events.
	endLSN pglogrepl.LSN

	// readErr is why the reader has stopped. It is the last change of a session.
	readErr error
}

// entry is an event between the reader and the stream.
type entry struct {
	id    string
	event *decode.Event

	// message is nil if the event is lost or cannot be encoded.
	message *sink.Message

	// poison is the reason why the event can never be published, once that is known.
	poison *sink.Poison

	// reservedBytes is the entry's share of the queue's memory limit.
	reservedBytes int64

	// sent means that the message has been sent at least once.
	sent bool

	// owed means that an owed receipt names the event. restored means that it does so because the stream has
	// lost the message.
	owed     bool
	restored bool

	// isLastOwed means that no later event was owed when this one was queued.
	isLastOwed bool

	// lost means that the event is owed but has no row, or that there is no event. Only its position is known.
	lost bool

	// deadLetter is the number of the dead letter that the event retries, or zero.
	deadLetter int64

	// hasDeadLetter means that the event is already stored as a dead letter.
	hasDeadLetter bool
}

// isOmitted reports whether the event needs neither a message nor a new dead letter.
func (e *entry) isOmitted() bool {
	return e.lost || e.hasDeadLetter
}

func (e *entry) receiptEvent() ledger.Event {
	return ledger.Event{
		ID:          e.id,
		Position:    e.event.Position,
		Republished: e.event.Republished,
		DeadLetter:  e.deadLetter,
	}
}

// queue carries changes from the reader to the publisher. It limits the memory of all events that
// have been put and not yet released, which includes those in the publisher's window.
type queue struct {
	changes  chan change
	maxBytes int64
	memory   *semaphore.Weighted

	// recycled contains released entries, whose buffers the reader reuses. That saves about 2 µs per event.
	recycled *sync.Pool
}

func newQueue(maxBytes int64, recycled *sync.Pool) *queue {
	return &queue{
		changes:  make(chan change, maxQueuedChanges),
		maxBytes: maxBytes,
		memory:   semaphore.NewWeighted(maxBytes),
		recycled: recycled,
	}
}

// put blocks until there is capacity for a change. An event that exceeds the memory limit waits
// until it is the only one. If ctx is canceled, the change may be dropped, so the caller must not
// put another.
func (q *queue) put(ctx context.Context, c change) {
	if e := c.entry; e != nil {
		e.reservedBytes = min(int64(e.event.Size()+e.message.Size()), q.maxBytes)

		if err := q.memory.Acquire(ctx, e.reservedBytes); err != nil {
			return
		}
	}

	select {
	case q.changes <- c:
	case <-ctx.Done():
	}
}

// waitUntilEmpty blocks until every event that has been put is released. The only error is that of ctx.
func (q *queue) waitUntilEmpty(ctx context.Context) error {
	if err := q.memory.Acquire(ctx, q.maxBytes); err != nil {
		return err
	}

	q.memory.Release(q.maxBytes)

	return nil
}

// release frees the memory of an entry, which must not be used afterwards.
func (q *queue) release(e *entry) {
	q.memory.Release(e.reservedBytes)

	// A reservation of q.maxBytes may have been capped by put, so the entry could be of any size.
	if e.reservedBytes < min(maxRecycledBytes, q.maxBytes) {
		q.recycled.Put(e)
	}
}
