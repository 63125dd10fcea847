package gap

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/poll"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// maxCopyLagBytes limits the WAL that is decoded a second time to examine a backlog.
const maxCopyLagBytes = 512 << 20

// CatchUpTimeout is how long a leader is given to pass a barrier before its backlog is examined. Only tests
// change it.
var CatchUpTimeout = 5 * time.Second

// WriteBarrier returns an LSN after every transaction committed so far. A leader confirms an LSN only
// once it has recorded the events before it, so a slot that has passed the barrier delivers none of
// them any more.
func WriteBarrier(ctx context.Context, conn *pg.Conn) (pglogrepl.LSN, error) {
	// The function returns an LSN too, but on some Amazon Aurora clusters that is not a position in the WAL.
	if err := pg.Exec(ctx, conn, "write barrier to WAL", statedb.BarrierSQL); err != nil {
		return 0, err
	}

	return statedb.FlushedLSN(ctx, conn)
}

// SlotProgress describes a slot and its leader relative to a barrier.
type SlotProgress struct {
	Active bool

	// lagBytes is the WAL between the slot and the barrier. It is zero once the slot has passed it.
	lagBytes uint64

	// Head shows progress while events are queued or a transaction is large, when the slot stands still.
	Head ledger.Head
}

// Passed reports whether the slot has passed the barrier.
func (p SlotProgress) Passed() bool {
	return p.lagBytes == 0
}

// ReadSlotProgress describes the slot relative to a barrier. It fails if the slot is unusable.
func ReadSlotProgress(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, barrierLSN pglogrepl.LSN) (SlotProgress, error) {
	info, err := slot.Read(ctx, conn, outbox.Slot)
	if err != nil {
		return SlotProgress{}, err
	}
	if err := info.Fault(outbox); err != nil {
		return SlotProgress{}, err
	}

	p := SlotProgress{Active: info.Active, lagBytes: uint64(barrierLSN - min(barrierLSN, info.ProcessedLSN()))}
	p.Head, err = ledger.New(conn, outbox).Log.Head(ctx)

	return p, err
}

// SlotAccess specifies how a comparison finds out which events the slot is still going to deliver, so that
// their rows are not mistaken for missed ones. The slot is never advanced.
//
// The cheap way is to write a barrier, and to wait until the leader has passed it. If no leader is
// running, or it is slow, the comparison can decode the pending events itself.
type SlotAccess struct {
	// PeekIfFree allows reading an inactive slot. No forwarder can start in the meantime.
	PeekIfFree bool

	// CopyIfSlow allows reading a temporary copy of the slot while the leader has a backlog.
	CopyIfSlow bool

	// AwaitsQueued also waits for a running leader to publish the queued events.
	AwaitsQueued bool
}

// waitForSlot returns once each event that the slot held at the call has been recorded by the leader, or is
// listed in pending. It fails if the leader makes no progress.
func (w *Workspace) waitForSlot(ctx context.Context, access SlotAccess) (pending eventList, err error) {
	w.progress.Begin("waiting for the slot", 0)

	barrierLSN, err := WriteBarrier(ctx, w.conn)
	if err != nil {
		return eventList{}, err
	}

	var previous SlotProgress

	startedAt := time.Now()
	advancedAt := startedAt

	_, err = poll.Until(ctx, poll.NoTimeout, poll.Interval, func() (bool, error) {
		current, err := ReadSlotProgress(ctx, w.conn, w.outbox, barrierLSN)
		if err != nil {
			return true, err
		}

		isRepublishing := access.AwaitsQueued && current.Active && current.Head.HasQueued
		isSlow := time.Since(startedAt) > CatchUpTimeout && current.lagBytes <= maxCopyLagBytes

		switch {
		case current.Passed() && !isRepublishing:
			return true, nil

		case access.PeekIfFree && !current.Active:
			pending, err = w.readPending(ctx, slot.Peek)

			// A forwarder may have acquired the slot just now.
			return poll.RetryOn(err, pgerrcode.ObjectInUse)

		case access.CopyIfSlow && isSlow:
			access.CopyIfSlow = false
			pending, err = w.readPending(ctx, slot.PeekCopy)

			// Without a free slot for the copy, keep waiting for the leader.
			return poll.RetryOn(err, pgerrcode.ConfigurationLimitExceeded)

		case current.lagBytes != previous.lagBytes || current.Head.Number != previous.Head.Number:
			previous = current
			advancedAt = time.Now()

		case time.Since(advancedAt) > poll.StallTimeout:
			message := fmt.Sprintf("slot %s has made no progress for %s", w.outbox.Slot, poll.StallTimeout)

			return false, fault.NewTransient(message, w.outbox.Command("status"), nil)
		}

		return false, nil
	})

	return pending, err
}

// peekFunc visits the events of a slot without consuming them, as [slot.Peek] and [slot.PeekCopy] do.
type peekFunc func(context.Context, *pg.Conn, definition.Outbox, slot.Visitor) error

// readPending lists the events that the slot holds in pg_temp.outbox_pending.
func (w *Workspace) readPending(ctx context.Context, peek peekFunc) (eventList, error) {
	return listEvents(ctx, w.conn, "outbox_pending", func(visit slot.Visitor) error {
		return peek(ctx, w.conn, w.outbox, visit)
	})
}

// examineSlot is like waitForSlot, but reports a missing, lost or undecodable slot as needsReplacement instead of
// failing. A slot that can be read is always kept, because events whose rows were deleted exist only
// there. An undecodable slot may be readable in part.
func (w *Workspace) examineSlot(ctx context.Context) (pending eventList, needsReplacement bool, err error) {
	pending, err = w.waitForSlot(ctx, SlotAccess{PeekIfFree: true, CopyIfSlow: true})
	if err == nil {
		return pending, false, nil
	}

	info, readErr := slot.Read(ctx, w.conn, w.outbox.Slot)
	if readErr != nil {
		return eventList{}, false, err
	}

	if slot.IsUnreadable(err) || info.Health().NeedsReplacement() {
		return eventList{}, true, nil
	}

	return eventList{}, false, err
}

// NeedsNewSlot reports whether the slot is missing, lost or undecodable. It may read the slot to find out.
func (w *Workspace) NeedsNewSlot(ctx context.Context) (bool, error) {
	_, needsReplacement, err := w.examineSlot(ctx)

	return needsReplacement, err
}

// WaitForReceipts gives a running leader a few seconds to record what it has just published.
func WaitForReceipts(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	barrierLSN, err := WriteBarrier(ctx, conn)
	if err != nil {
		return err
	}

	_, err = poll.Until(ctx, CatchUpTimeout, poll.Interval, func() (bool, error) {
		info, err := slot.Read(ctx, conn, outbox.Slot)

		return info == nil || !info.Active || info.ProcessedLSN() >= barrierLSN, err
	})

	return err
}
