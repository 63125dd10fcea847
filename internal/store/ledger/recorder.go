package ledger

import (
	"context"
	"slices"
	"sync"
	"time"
	"unsafe"

	"github.com/jackc/pglogrepl"
)

// Recorder keeps the replication slot from advancing past events whose delivery is not yet recorded
// in PostgreSQL. It collects acknowledged events into such records, called receipts, and holds back
// each LSN until the receipts before it are stored:
//
//	Add(mark, A, B)  the stream has acknowledged A and B
//	Release(200)     their transaction ends at LSN 200, which is not confirmed yet
//	Flush            stores the receipt for A and B, and then confirms 200
//
// One goroutine may call Flush while another calls the other methods, so that publishing does not
// wait for PostgreSQL.
type Recorder struct {
	timeline uint32
	confirm  func(pglogrepl.LSN)
	due      chan struct{}
	flushed  chan struct{}

	mu           sync.Mutex
	lastNumber   int64
	lastSequence uint64
	pending      []*pendingReceipt
	pendingBytes int
}

const (
	// maxReceiptBytes is the size in memory at which a receipt is due, about 5,000 events.
	maxReceiptBytes = 512 << 10

	// maxPendingBytes limits the receipts that accumulate while none can be written.
	maxPendingBytes = 32 * maxReceiptBytes
)

// appender is the part of [Log] that a Recorder writes to.
type appender interface {
	Append(ctx context.Context, r Receipt) error
}

// pendingReceipt is a receipt that has not been stored yet.
type pendingReceipt struct {
	Receipt
	bytes int

	// sealed means that no more events are added, so Flush may read them without the lock.
	sealed bool

	// releasedLSN may be confirmed once the receipt is stored. Zero means none.
	releasedLSN pglogrepl.LSN

	// stored is closed once the receipt is stored.
	stored chan struct{}
}

// NewRecorder returns a recorder that continues after the source's newest receipt, on one
// timeline. It calls confirm, which must not block, with each LSN that the slot may advance to.
func NewRecorder(newest Receipt, timeline uint32, confirm func(pglogrepl.LSN)) *Recorder {
	return &Recorder{
		timeline:     timeline,
		confirm:      confirm,
		due:          make(chan struct{}, 1),
		flushed:      make(chan struct{}, 1),
		lastNumber:   newest.Number,
		lastSequence: newest.Mark.Sequence,
	}
}

// Add records events, and the high-water mark after them, in a single receipt. It never blocks.
func (r *Recorder) Add(mark Mark, events ...Event) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.add(mark, events)
}

// add appends events to the open receipt, and returns that receipt. The caller must hold r.mu.
func (r *Recorder) add(mark Mark, events []Event) *pendingReceipt {
	bytes := 0
	for _, event := range events {
		bytes += int(unsafe.Sizeof(event)) + len(event.ID)
	}

	open := r.extendTo(mark)
	open.Events = append(open.Events, events...)
	open.bytes += bytes
	r.pendingBytes += bytes

	if open.bytes >= maxReceiptBytes {
		open.sealed = true
		signal(r.due)
	}

	return open
}

// AddDuplicate is like Add for an event that the stream has deduplicated against an earlier message.
func (r *Recorder) AddDuplicate(mark Mark, event Event, sequence uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()

	open := r.add(mark, []Event{event})
	open.FirstSequence = min(open.FirstSequence, sequence)
}

// PassSequences records that the events added from now on have messages after a sequence. Say that
// the mark is at 10, and other publishers have filled the stream up to 500. The next receipt must
// begin at 501. If it began at 11, its events would count as aged out as soon as retention removes
// those messages.
func (r *Recorder) PassSequences(last uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if last <= r.lastSequence {
		return
	}

	r.lastSequence = last

	if newest := r.newestPending(); newest != nil {
		newest.sealed = true
	}
}

// AddIdle records that nothing had been published after mark as of the given time.
func (r *Recorder) AddIdle(mark Mark, at time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.extendTo(mark).IdleAt = at
}

// extendTo makes the open receipt end at mark and returns it. It begins a new one if necessary.
func (r *Recorder) extendTo(mark Mark) *pendingReceipt {
	open := r.newestPending()

	canExtend := open != nil && !open.sealed && open.Mark.SystemID == mark.SystemID
	if !canExtend {
		r.lastNumber++
		open = &pendingReceipt{
			Receipt: Receipt{Number: r.lastNumber, FirstSequence: r.lastSequence + 1, Timeline: r.timeline},
			stored:  make(chan struct{}),
		}
		r.pending = append(r.pending, open)
	}

	open.Mark = mark
	r.lastSequence = max(r.lastSequence, mark.Sequence)

	return open
}

func (r *Recorder) newestPending() *pendingReceipt {
	if len(r.pending) == 0 {
		return nil
	}

	return r.pending[len(r.pending)-1]
}

// Release confirms lsn as soon as everything added so far is stored. LSNs must not decrease.
func (r *Recorder) Release(lsn pglogrepl.LSN) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if newest := r.newestPending(); newest != nil {
		newest.releasedLSN = lsn
		return
	}

	r.confirm(lsn)
}

// WaitForCapacity blocks while the unwritten receipts exceed their memory limit of 16 MiB, which
// is about 180,000 events. The only error is that of ctx.
func (r *Recorder) WaitForCapacity(ctx context.Context) error {
	for r.isFull() {
		select {
		case <-r.flushed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}

	return nil
}

// Sync makes the receipts due, and blocks until everything added so far is stored. Any goroutine but the
// one that calls Flush may call it. The only error is that of ctx.
func (r *Recorder) Sync(ctx context.Context) error {
	r.mu.Lock()
	newest := r.newestPending()
	r.mu.Unlock()

	if newest == nil {
		return nil
	}

	signal(r.due)

	select {
	case <-newest.stored:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (r *Recorder) isFull() bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.pendingBytes >= maxPendingBytes
}

// Due is signaled when a receipt should be flushed early.
func (r *Recorder) Due() <-chan struct{} {
	return r.due
}

// Flush stores everything added so far, and returns the number of receipts written. After an
// error, the remaining receipts are kept for the next call.
func (r *Recorder) Flush(ctx context.Context, ledger appender) (int, error) {
	sealed := r.seal()

	for i, receipt := range sealed {
		if err := ledger.Append(ctx, receipt); err != nil {
			return i, err
		}

		r.confirmOldest()
	}

	return len(sealed), nil
}

// Verify returns [ErrConflict] if the newest stored receipt is not the one that the recorder
// expects. Flush notices that too, but only when there is something to write. Read the head and call
// both methods from the same goroutine.
func (r *Recorder) Verify(head Head) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	if head.Number != r.lastNumber-int64(len(r.pending)) {
		return ErrConflict
	}

	return nil
}

// seal closes the open receipt to further events, and returns all pending receipts.
func (r *Recorder) seal() []Receipt {
	r.mu.Lock()
	defer r.mu.Unlock()

	if newest := r.newestPending(); newest != nil {
		newest.sealed = true
	}

	receipts := make([]Receipt, len(r.pending))
	for i, pending := range r.pending {
		receipts[i] = pending.Receipt
		receipts[i].ReleasedLSN = pending.releasedLSN
	}

	return receipts
}

// confirmOldest drops the receipt that Flush has just stored, wakes its waiters, and confirms its LSN.
func (r *Recorder) confirmOldest() {
	r.mu.Lock()
	defer r.mu.Unlock()

	oldest := r.pending[0]
	r.pending = slices.Delete(r.pending, 0, 1)
	r.pendingBytes -= oldest.bytes
	close(oldest.stored)
	signal(r.flushed)

	if oldest.releasedLSN != 0 {
		r.confirm(oldest.releasedLSN)
	}
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
