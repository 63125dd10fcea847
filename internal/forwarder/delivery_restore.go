package forwarder

import (
	"context"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// restorer merges owed events into those of the replication slot, so that the publisher sees one
// ordered log. An event is owed if the ledger, the record of deliveries in PostgreSQL, lists it as
// still to be published. The restorer reads such an event from the outbox table.
//
// The log is ordered by position: a commit LSN and an ordinal. An owed event gets one in either of
// two ways:
//
//   - In a rollback, the stream loses its newest messages. Their receipts, the rows of the ledger
//     that name them, become owed, and the events keep their positions.
//   - A command such as replay writes a request. The restorer places the request: it gives the events
//     positions between two commits, at an odd LSN, which no commit has.
//
// Here, the stream has lost the events at 100 and 200, the slot has been confirmed up to 150, and a
// replay of two events is due at 300:
//
//	owed        100   200   299:0   299:1
//	slot              200                   300
//	published   100   200   299:0   299:1   300
//	from        table slot  table   table   slot
//
// After a rollback, the order matters beyond the guarantee itself: consumers on nats-server 2.12 ignore
// sequences that they have already seen, so each sequence must get the same event again.
//
// The restorer runs on the reader's goroutine; only noteRequest may be called from another.
type restorer struct {
	ledger      owedLog
	table       outboxTable
	deadLetters deadLetterStore
	receipts    *ledger.Recorder
	encoder     *sink.Encoder
	queue       *queue
	origin      origin
	counter     *counter
	hints       *hinter
	log         *slog.Logger

	// markAtStart is the position of the stream's newest event, the high-water mark, when the session
	// began.
	markAtStart decode.Position

	// The owed events are loaded from the ledger one page at a time:
	//
	//	... queued ... | ... page ... | ... only in the ledger ... |
	//	                           loaded                      lastOwed
	page     []owedEvent
	loaded   decode.Position
	lastOwed decode.Position

	// boundary is the latest LSN at which the slot was between transactions. inTransaction means that
	// events have been queued since.
	boundary      pglogrepl.LSN
	inTransaction bool

	// requestLSN is the lowest LSN at which a request can be placed, or noRequest.
	requestLSN atomic.Uint64

	rowsPerRead int
}

// nothingOwed is what the ledger returns as the position of the last owed event if there is none.
var nothingOwed decode.Position

// owedEvent is an event of an owed receipt, or a stand-in for the receipt's mark; see [eventsAfter].
type owedEvent struct {
	ledger.Event

	// storedAt substitutes for the commit time, which the table does not have.
	storedAt time.Time

	// isRestored means that the stream has had the message, as opposed to a command having requested it.
	isRestored bool

	// isPruned means that a recreated stream is being filled again, and that the prune command may have
	// deleted the row.
	isPruned bool
}

// isStandIn reports whether there is no event, only a position.
func (e owedEvent) isStandIn() bool {
	return e.ID == "" && e.DeadLetter == 0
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

// start queues the events that are owed before the slot's position, such as the rows that a lost slot has
// missed. They must not wait for the slot to send something.
func (r *restorer) start(ctx context.Context) error {
	if err := r.resumeHolds(ctx); err != nil {
		return err
	}

	if err := r.refreshRequestLSN(ctx); err != nil {
		return err
	}

	return r.queueAheadOf(ctx, change{endLSN: r.origin.ConfirmedLSN})
}

// queueAheadOf queues the owed events that come before a change of the slot.
//
// The change is noChange if the slot has sent nothing for a moment. That lets a request be placed
// at the last boundary while the outbox is idle.
func (r *restorer) queueAheadOf(ctx context.Context, c change) error {
	if c.entry != nil {
		return r.queueAheadOfEvent(ctx, c.entry)
	}

	if c.endLSN != 0 {
		r.boundary = max(r.boundary, c.endLSN)
		r.inTransaction = false
	}

	// The boundary precedes events that have been queued already, so nothing can be placed there.
	if r.inTransaction {
		return nil
	}

	return r.advanceTo(ctx, r.boundary)
}

// queueAheadOfEvent queues the owed events before an event of the slot, and flags that one if it is owed too.
func (r *restorer) queueAheadOfEvent(ctx context.Context, e *entry) error {
	position := e.event.Position

	// Just before the first event of a transaction is the last chance to place a request ahead of it.
	if !r.inTransaction {
		r.inTransaction = true

		if err := r.advanceTo(ctx, position.CommitLSN); err != nil {
			return err
		}
	}

	if err := r.queueBefore(ctx, position); err != nil {
		return err
	}

	// If a server crashes with both PostgreSQL and NATS on it, the slot resends events that are also owed.
	// The slot's version is preferred, because the row may have changed or be gone.
	if len(r.page) > 0 && r.page[0].Position == position {
		e.owed = true
		e.readAt = time.Now()
		e.isLastOwed = position == r.lastOwed
		e.restored = !r.page[0].isStandIn()
		r.page = r.page[1:]
	}

	return nil
}

// advanceTo queues the owed events before an LSN, and places the requests that are due there. Every
// transaction that committed before the LSN must have been queued, and no other.
func (r *restorer) advanceTo(ctx context.Context, lsn pglogrepl.LSN) error {
	requestLSN := pglogrepl.LSN(r.requestLSN.Load())
	isRequestDue := requestLSN != noRequest && requestLSN <= lsn

	if !isRequestDue && r.isDone() {
		return nil
	}

	// For LSN 300, first is 299:0, and end follows every ordinal at 299. If a new timeline begins at 300,
	// end is on that one, so it also follows whatever the old primary has written beyond the switch.
	first := r.origin.timelines.Before(lsn)
	end := decode.Position{Timeline: r.origin.timelines.At(lsn), CommitLSN: first.CommitLSN, Ordinal: math.MaxUint64}

	if err := r.queueBefore(ctx, end); err != nil {
		return err
	}

	if !isRequestDue {
		return nil
	}

	if err := r.placeRequests(ctx, first); err != nil {
		return err
	}

	// The events that have just been placed are now owed like any others.
	return r.queueBefore(ctx, end)
}

// isDone reports whether every owed event that has a position has been queued.
func (r *restorer) isDone() bool {
	return len(r.page) == 0 && r.loaded.Compare(r.lastOwed) >= 0
}

// queueBefore queues the owed events that precede a position.
func (r *restorer) queueBefore(ctx context.Context, end decode.Position) error {
	for !r.isDone() {
		if len(r.page) == 0 {
			if err := r.loadPage(ctx); err != nil {
				return err
			}

			continue
		}

		due, _ := slices.BinarySearchFunc(r.page, end, func(e owedEvent, end decode.Position) int {
			return e.Position.Compare(end)
		})
		if due == 0 {
			return nil
		}

		queued, err := r.queueRows(ctx, r.page[:min(due, r.rowsPerRead)])
		if err != nil {
			return err
		}

		r.page = r.page[queued:]
	}

	return nil
}

// loadPage replaces the page, which must be empty, by the next owed events.
func (r *restorer) loadPage(ctx context.Context) error {
	receipts, err := r.ledger.OwedAfter(ctx, r.loaded)
	if err != nil {
		return err
	}

	// Nothing is left, so isDone has to become true.
	if len(receipts) == 0 {
		r.loaded = r.lastOwed
		return nil
	}

	r.page = eventsAfter(receipts, r.loaded)
	r.loaded = receipts[len(receipts)-1].Mark.Position

	return nil
}

// eventsAfter returns the distinct events of the receipts after a position, in order.
func eventsAfter(receipts []ledger.Receipt, after decode.Position) []owedEvent {
	var events []owedEvent

	for _, r := range receipts {
		// A receipt has a number if its events were once in the stream. One that stems from a request
		// has none.
		isRestored := r.Number > 0

		for _, event := range r.Events {
			events = append(events, owedEvent{Event: event, storedAt: r.StoredAt, isRestored: isRestored, isPruned: r.Pruned})
		}
	}

	// A receipt may list the event at 100 and have its mark at 200, because the row at 200 was gone. It
	// remains owed until the high-water mark reaches 200, so a stand-in takes the publisher there.
	for _, r := range receipts {
		standIn := owedEvent{Event: ledger.Event{Position: r.Mark.Position}, storedAt: r.StoredAt}
		events = append(events, standIn)
	}

	// The first receipt may have been published in part by an earlier session.
	events = slices.DeleteFunc(events, func(e owedEvent) bool { return e.Position.Compare(after) <= 0 })

	// Receipts overlap after a second rollback. The sort is stable, so an event wins over a stand-in.
	slices.SortStableFunc(events, func(a, b owedEvent) int { return a.Position.Compare(b.Position) })

	return slices.CompactFunc(events, func(a, b owedEvent) bool { return a.Position == b.Position })
}
