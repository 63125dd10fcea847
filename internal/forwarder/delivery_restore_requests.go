package forwarder

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// A command such as replay does not publish. It writes a request to the ledger, which names events
// but gives them no positions. The restorer places the request when the slot is between two
// transactions: before the commit at 300, two events become 299:0 and 299:1. No commit has an odd
// LSN, so these positions never collide with those of the slot. From then on, the events are owed
// like any others.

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

// place gives the requests that are due positions from first on. If that is not possible yet, they
// remain due, and the next boundary is tried.
func (r *restorer) place(ctx context.Context, first decode.Position) error {
	first, isFree := r.firstFreePosition(first)
	if !isFree {
		return nil
	}

	if err := r.waitForReceipts(ctx, first); err != nil {
		return err
	}

	last, err := r.ledger.Place(ctx, r.origin.session(), first)
	if err != nil {
		return err
	}

	// It is zero if none of the events needed publishing any more.
	if last != (decode.Position{}) {
		r.lastOwed = last
	}

	if err := r.reloadHolds(ctx); err != nil {
		return err
	}

	return r.readRequests(ctx)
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

// waitForReceipts blocks until every event that has been queued is finished, and its receipt stored.
// next must follow those events and the mark.
//
// Recover may have requested a row whose event is still in the queue. The ledger drops it from the
// request, but only if it can see the receipt.
func (r *restorer) waitForReceipts(ctx context.Context, next decode.Position) error {
	// A publisher that is fast-forwarding may hold receipts back until an entry after the mark arrives,
	// and the reader is blocked here. This entry has only a position, and is not published.
	marker := &entry{event: &decode.Event{Position: next}, lost: true}
	r.queue.put(ctx, change{entry: marker})

	if err := r.queue.waitUntilEmpty(ctx); err != nil {
		return err
	}

	return r.receipts.Sync(ctx)
}
