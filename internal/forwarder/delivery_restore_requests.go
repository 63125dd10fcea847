package forwarder

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// placeRequests schedules the events that commands have asked the leader to publish.
//
// A command such as replay does not publish. It writes a request to the ledger in PostgreSQL, which
// names events but gives them no position in the ordered log. To place the request is to assign those
// positions, from first on, while the slot is between two transactions: before the commit at LSN 300,
// two events become 299:0 and 299:1. No commit has an odd LSN, so they never collide with the slot's
// events. The events are then owed, which means that the restorer reads them from the table and
// queues them.
//
// If no position is free yet, the requests remain due, and are tried again between the next
// transactions.
func (r *restorer) placeRequests(ctx context.Context, first decode.Position) error {
	first, isFree := r.firstFreePosition(first)
	if !isFree {
		return nil
	}

	if err := r.waitForReceipts(ctx, first); err != nil {
		return err
	}

	last, err := r.ledger.Place(ctx, r.origin.slotHold(), first)
	if err != nil {
		return err
	}

	// last is zero if none of the events needed publishing any more.
	if last != (decode.Position{}) {
		r.lastOwed = last
	}

	if err := r.reloadHolds(ctx); err != nil {
		return err
	}

	return r.readRequests(ctx)
}

// noteRequest makes the restorer place the requests that a head of the ledger shows. The receipt writer
// calls it whenever it has read the head.
func (r *restorer) noteRequest(head ledger.Head) {
	if head.RequestLSN != 0 {
		r.requestLSN.Store(uint64(head.RequestLSN))
	}
}

// readRequests replaces requestLSN by what the ledger says now.
func (r *restorer) readRequests(ctx context.Context) error {
	r.requestLSN.Store(0)

	head, err := r.ledger.Head(ctx)
	if err != nil {
		return err
	}

	r.noteRequest(head)

	return nil
}

// firstFreePosition returns the first position at the LSN of first that follows everything that is
// published or owed. It reports false if there is none.
func (r *restorer) firstFreePosition(first decode.Position) (_ decode.Position, isFree bool) {
	for _, taken := range []decode.Position{r.markAtStart, r.lastOwed} {
		// Two requests can be placed at the same boundary. If the first has ended at 299:4, the second
		// begins at 299:5.
		if taken.Timeline == first.Timeline && taken.CommitLSN == first.CommitLSN {
			first.Ordinal = max(first.Ordinal, taken.Ordinal+1)
		}

		// The slot is resending 200, say, while the mark is at 300. An event at 199 would be taken for
		// one that is already stored.
		if first.Compare(taken) <= 0 {
			return decode.Position{}, false
		}
	}

	return first, true
}

// waitForReceipts blocks until the publisher has dealt with every queued event, and the ledger has
// the receipts that record their delivery. next must follow those events and the stream's newest one.
//
// The recover command may have requested a row whose event is still in the queue. The ledger drops
// that row from the request, but only if it can see the receipt.
func (r *restorer) waitForReceipts(ctx context.Context, next decode.Position) error {
	// A publisher that is fast-forwarding may hold receipts back until an entry after the mark arrives,
	// and the reader is blocked here. This entry has only a position, and is not published.
	marker := &entry{event: &decode.Event{Position: next}, isPlaceholder: true}
	r.queue.put(ctx, change{entry: marker})

	if err := r.queue.waitUntilEmpty(ctx); err != nil {
		return err
	}

	return r.receipts.Sync(ctx)
}

// resumeHolds tells the publisher which aggregates are blocked by the dead letters of earlier
// sessions; see [holds]. It must be called before any event is queued.
func (r *restorer) resumeHolds(ctx context.Context) error {
	hasOpen, err := r.ledger.ResumeRelease(ctx)
	if err != nil || !hasOpen {
		return err
	}

	// The receipts of the messages that have been read back resolve their dead letters.
	if err := r.receipts.Sync(ctx); err != nil {
		return err
	}

	return r.reloadHolds(ctx)
}

// reloadHolds reads the blocked aggregates from PostgreSQL, and sends them to the publisher. A
// request to retry a dead letter changes them. The queue and r.page must be empty.
func (r *restorer) reloadHolds(ctx context.Context) error {
	released, err := r.pendingReleases(ctx)
	if err != nil {
		return err
	}

	stored, err := r.deadLetters.readHolds(ctx, r.origin.source(), released)
	if err != nil {
		return err
	}

	r.queue.put(ctx, change{holds: newHolds(stored)})

	return ctx.Err()
}

// pendingReleases returns the row numbers of the dead letters and held events that have been placed
// for another attempt, and have yet to be queued. They no longer block their aggregates.
func (r *restorer) pendingReleases(ctx context.Context) (numbers []int64, err error) {
	for after := r.loaded; ; {
		receipts, err := r.ledger.OwedAfter(ctx, after)
		if err != nil || len(receipts) == 0 {
			return numbers, err
		}

		for _, event := range eventsAfter(receipts, after) {
			if event.DeadLetter != 0 {
				numbers = append(numbers, event.DeadLetter)
			}
		}

		after = receipts[len(receipts)-1].Mark.Position
	}
}
