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
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const (
	// The number of rows that the restorer reads at a time adapts to their size.
	initialRowsPerRead = 16
	maxRowsPerRead     = 2000

	// maxCopiedBytes limits the copies of dead letters that the restorer holds at a time.
	maxCopiedBytes = 8 << 20
)

// planRestore returns the position after which the restorer supplies owed events, and rewinds the window
// if they precede the slot. The high-water mark must be up to date.
func (p *publisher) planRestore() (after decode.Position) {
	after = p.mark.localPosition()

	// Messages that were consumed before their receipt was written need their events again.
	if inferred := p.passed.inference; inferred != nil {
		after = inferred.after
	}

	switch {
	case p.lastOwed == decode.Position{}:

	case after.Compare(p.lastOwed) >= 0:
		// Any new receipt replaces the owed ones that the mark has passed.
		if p.passed.inference == nil {
			p.receipts.Add(p.mark.Mark)
		}

	case after.Compare(p.window.nextPosition) < 0:
		p.window.continueAfter(after)
		p.resumeFromMark()
	}

	return after
}

// advancePast moves the high-water mark past an owed event that is not published, and records the new mark
// in a receipt. Otherwise the event would remain owed.
func (p *publisher) advancePast(position decode.Position) {
	p.mark.raiseToEvent(p.origin.SystemID, ledger.Event{Position: position})
	p.receipts.Add(p.mark.Mark)
}

// restorer merges the events that the leader owes into those of the slot, by position. It reads them from
// the outbox table, and queues them as if the slot had sent them. It runs on the reader's goroutine; only
// noteRequest may be called from another.
//
// After a rollback, the order matters beyond the guarantee itself: consumers on nats-server 2.12 skip
// sequences that they have already seen, so each sequence must get the same event again.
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

	// stored is the high-water mark at the start of the session.
	stored decode.Position

	// Events are owed up to last. Those up to loaded have been queued, or are in page.
	last   decode.Position
	loaded decode.Position
	page   []owedEvent

	// boundary is the latest LSN at which the slot was between transactions. inTransaction means that
	// events have been queued since.
	boundary      pglogrepl.LSN
	inTransaction bool

	// requestLSN is the lowest LSN at which a request can be placed, or zero if none is known.
	requestLSN atomic.Uint64

	rowsPerRead int
}

// owedEvent is an event of an owed receipt. One without an ID or a dead letter only stands in for a position.
type owedEvent struct {
	ledger.Event

	// storedAt substitutes for the commit time.
	storedAt time.Time

	// isRestored means that the stream has had the message, as opposed to a command having requested it.
	isRestored bool
	isPruned   bool
}

func (e owedEvent) isStandIn() bool {
	return e.ID == "" && e.DeadLetter == 0
}

// noteRequest makes the restorer place the requests that a head of the ledger shows.
func (r *restorer) noteRequest(head ledger.Head) {
	if head.RequestLSN != 0 {
		r.requestLSN.Store(uint64(head.RequestLSN))
	}
}

// start queues the events that are owed before the slot's position.
func (r *restorer) start(ctx context.Context) error {
	if err := r.readRequests(ctx); err != nil {
		return err
	}

	return r.precede(ctx, change{endLSN: r.origin.ConfirmedLSN})
}

func (r *restorer) readRequests(ctx context.Context) error {
	r.requestLSN.Store(0)

	head, err := r.ledger.Head(ctx)
	if err != nil {
		return err
	}

	r.noteRequest(head)

	return nil
}

// precede queues the owed events that come before a change of the slot, which may be the zero value.
func (r *restorer) precede(ctx context.Context, c change) error {
	if c.entry != nil {
		return r.precedeEvent(ctx, c.entry)
	}

	if c.endLSN != 0 {
		r.boundary = max(r.boundary, c.endLSN)
		r.inTransaction = false
	}

	if r.inTransaction {
		return nil
	}

	return r.reach(ctx, r.boundary)
}

func (r *restorer) precedeEvent(ctx context.Context, e *entry) error {
	position := e.event.Position

	if !r.inTransaction {
		r.inTransaction = true

		if err := r.reach(ctx, position.CommitLSN); err != nil {
			return err
		}
	}

	if err := r.queueBefore(ctx, position); err != nil {
		return err
	}

	// The slot's own version of an event is preferred, because the row may have changed or be gone.
	if len(r.page) > 0 && r.page[0].Position == position {
		e.owed = true
		e.isLastOwed = position == r.last
		e.restored = !r.page[0].isStandIn()
		r.page = r.page[1:]
	}

	return nil
}

// reach is called when every transaction that committed before an LSN has been queued, and no other.
func (r *restorer) reach(ctx context.Context, lsn pglogrepl.LSN) error {
	requestLSN := pglogrepl.LSN(r.requestLSN.Load())
	hasRequest := requestLSN != 0 && requestLSN <= lsn

	if !hasRequest && r.isDone() {
		return nil
	}

	first := r.origin.timelines.Before(lsn)

	// At a switch of timelines, this also follows whatever the old primary has written beyond it.
	end := decode.Position{Timeline: r.origin.timelines.At(lsn), CommitLSN: first.CommitLSN, Ordinal: math.MaxUint64}

	if err := r.queueBefore(ctx, end); err != nil || !hasRequest {
		return err
	}
	if err := r.place(ctx, first); err != nil {
		return err
	}

	return r.queueBefore(ctx, end)
}

func (r *restorer) isDone() bool {
	return len(r.page) == 0 && r.loaded.Compare(r.last) >= 0
}

// place gives the requests that are due positions from first on, unless the stream or the ledger is
// already further.
func (r *restorer) place(ctx context.Context, first decode.Position) error {
	for _, taken := range []decode.Position{r.stored, r.last} {
		if taken.Timeline == first.Timeline && taken.CommitLSN == first.CommitLSN {
			first.Ordinal = max(first.Ordinal, taken.Ordinal+1)
		}

		if first.Compare(taken) <= 0 {
			return nil
		}
	}

	// The ledger drops the events that need no publishing after all, so it has to be up to date. The
	// publisher holds receipts back while it is fast-forwarding, which ends with an entry after the mark.
	r.queue.put(ctx, change{entry: &entry{event: &decode.Event{Position: first}, lost: true}})

	if err := r.queue.waitUntilEmpty(ctx); err != nil {
		return err
	}
	if err := r.receipts.Sync(ctx); err != nil {
		return err
	}

	last, err := r.ledger.Place(ctx, r.origin.session(), first)
	if err != nil {
		return err
	}

	if last != (decode.Position{}) {
		r.last = last
	}

	return r.readRequests(ctx)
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

func (r *restorer) loadPage(ctx context.Context) error {
	receipts, err := r.ledger.OwedAfter(ctx, r.loaded)
	if err != nil {
		return err
	}

	if len(receipts) == 0 {
		r.loaded = r.last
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
		for _, event := range r.Events {
			events = append(events, owedEvent{Event: event, storedAt: r.StoredAt, isRestored: r.Number > 0, isPruned: r.Pruned})
		}
	}

	// A receipt's mark may be an event that it does not list. The high-water mark has to advance that far.
	for _, r := range receipts {
		events = append(events, owedEvent{Event: ledger.Event{Position: r.Mark.Position}, storedAt: r.StoredAt})
	}

	events = slices.DeleteFunc(events, func(e owedEvent) bool { return e.Position.Compare(after) <= 0 })
	slices.SortStableFunc(events, func(a, b owedEvent) int { return a.Position.Compare(b.Position) })

	return slices.CompactFunc(events, func(a, b owedEvent) bool { return a.Position == b.Position })
}

// queueRows queues the first of some events, and returns their number. The query has ended by then, so
// backpressure holds neither a snapshot nor a lock on the table.
func (r *restorer) queueRows(ctx context.Context, events []owedEvent) (int, error) {
	rows, err := r.readRows(ctx, events)
	if err != nil {
		return 0, err
	}

	switch {
	case len(rows) < len(events):
		r.rowsPerRead = len(rows)
	case len(rows) == r.rowsPerRead:
		r.rowsPerRead = min(2*r.rowsPerRead, maxRowsPerRead)
	}

	events = events[:len(rows)]

	if err := r.recordLost(ctx, events, rows); err != nil {
		return 0, err
	}

	for i, row := range rows {
		r.queue.put(ctx, change{entry: r.newEntry(events[i], row)})

		if err := ctx.Err(); err != nil {
			return 0, err
		}
	}

	return len(rows), nil
}

// readRows returns the rows of the first events, with nil for each that is gone.
func (r *restorer) readRows(ctx context.Context, events []owedEvent) ([]*decode.Event, error) {
	ids := make([]string, len(events))
	for i, event := range events {
		ids[i] = event.ID
	}

	rows, err := r.table.readRows(ctx, ids)
	if err != nil {
		return nil, err
	}

	copiedBytes := 0

	for i, row := range rows {
		hasPayload := row != nil && row.Value(decode.FieldPayload) != nil
		if events[i].DeadLetter == 0 || hasPayload {
			continue
		}

		copied, err := r.deadLetters.readCopy(ctx, events[i].DeadLetter)
		if err != nil {
			return nil, err
		}

		isBetter := copied != nil && (row == nil || copied.Value(decode.FieldPayload) != nil)
		if !isBetter {
			continue
		}

		rows[i] = copied

		if copiedBytes += copied.Size(); copiedBytes > maxCopiedBytes {
			return rows[:i+1], nil
		}
	}

	return rows, nil
}

// recordLost opens an incident for the events that have neither a message nor a row.
func (r *restorer) recordLost(ctx context.Context, events []owedEvent, rows []*decode.Event) error {
	const maxLoggedIDs = 100

	var (
		lost       []ledger.Event
		lostIDs    []string
		unreplayed int
	)

	for i, event := range events {
		switch {
		case rows[i] != nil, event.isStandIn(), event.isPruned, event.Position.Compare(r.stored) <= 0:
		case ledger.Reason(event.Republished) == ledger.ReasonReplay:
			unreplayed++
		default:
			lost = append(lost, event.Event)
			lostIDs = append(lostIDs, event.ID)
		}
	}

	if unreplayed > 0 {
		r.log.Warn("events not replayed", "events", unreplayed, "reason", "their rows have been deleted")
	}

	if len(lost) == 0 {
		return nil
	}

	if err := r.ledger.RecordIncident(ctx, ledger.Lost, lost); err != nil {
		return err
	}

	r.counter.countLost(len(lost))
	r.log.Error("events lost",
		"code", fault.CodeIncident,
		"events", len(lost),
		"event_ids", lostIDs[:min(len(lostIDs), maxLoggedIDs)],
		"reason", "the stream does not have their messages, and their rows have been deleted",
		"hint", r.hints.command("status"))

	return nil
}

// newEntry combines an owed event with its row, which is nil if it has been deleted.
func (r *restorer) newEntry(event owedEvent, row *decode.Event) *entry {
	e := &entry{
		id:         event.ID,
		event:      row,
		deadLetter: event.DeadLetter,
		owed:       true,
		isLastOwed: event.Position == r.last,
		restored:   event.isRestored,
		lost:       row == nil,
	}

	if e.lost {
		e.event = new(decode.Event)
	}

	e.event.Position = event.Position
	e.event.Republished = event.Republished
	e.event.CommitTime = event.storedAt

	if !e.lost {
		e.message, e.poison = r.encoder.Encode(e.event)
	}

	return e
}
