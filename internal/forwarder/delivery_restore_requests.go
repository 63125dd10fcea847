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

	if err := r.drainAndSyncReceipts(ctx, first); err != nil {
		return err
	}

	last, err := r.ledger.Place(ctx, r.origin.acquisition(), first)
	if err != nil {
		return err
	}

	// The requested events may all have been delivered in the meantime.
	if last != nothingOwed {
		r.lastOwed = last
	}

	// A request to retry a dead letter changes which aggregates are blocked.
	if err := r.reloadHolds(ctx); err != nil {
		return err
	}

	return r.refreshRequestLSN(ctx)
}

// noRequest is the request LSN of a ledger in which no request is waiting.
const noRequest = 0

// noteRequest remembers from which LSN on a request is due. head is the summary of the ledger that the
// [receiptWriter] polls.
func (r *restorer) noteRequest(head ledger.Head) {
	if head.RequestLSN != noRequest {
		r.requestLSN.Store(uint64(head.RequestLSN))
	}
}

// refreshRequestLSN replaces requestLSN by what the ledger says now.
func (r *restorer) refreshRequestLSN(ctx context.Context) error {
	r.requestLSN.Store(noRequest)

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

		// The slot is resending 200, say, while the stream's newest event is at 300. An event at 199
		// would be taken for one that is already stored.
		if first.Compare(taken) <= 0 {
			return decode.Position{}, false
		}
	}

	return first, true
}

// drainAndSyncReceipts blocks until the publisher has dealt with every queued event, and the ledger has
// the receipts that record their delivery. next must follow those events and the stream's newest one.
//
// The recover command may have requested a row whose event is still in the queue. The ledger drops
// that row from the request, but only if it can see the receipt.
func (r *restorer) drainAndSyncReceipts(ctx context.Context, next decode.Position) error {
	// While the publisher skips events that the stream already has, it may postpone their receipts until
	// a newer entry arrives. None would, because the reader is blocked here. The marker is that entry: it
	// has only a position, and is not published.
	marker := &entry{event: &decode.Event{Position: next}, isPlaceholder: true}
	r.queue.put(ctx, change{entry: marker})

	if err := r.queue.waitUntilEmpty(ctx); err != nil {
		return err
	}

	return r.receipts.Sync(ctx)
}
