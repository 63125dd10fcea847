package reconcile

import (
	"context"
	"fmt"

	"github.com/dustin/go-humanize/english"
	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// A slot that the server fails to decode still delivers the events before the failure. Those whose
// rows were deleted exist nowhere else, so a leader has to publish them before the slot is replaced. The slot's
// position does not show whether that has happened, because nothing can be confirmed after the failure.

// initiator is who wants a slot replaced.
type initiator uint8

const (
	// byOperator replaces a slot whatever the server's error is.
	byOperator initiator = iota

	// automatically replaces it only for a cause that is known to be permanent.
	automatically
)

// decodablePart is the result of reading a slot up to its failure.
type decodablePart struct {
	// failure is nil if the server has decoded the whole slot.
	failure error

	// last is the position of the last event before the failure, or zero.
	last decode.Position

	// unpublished counts the events that a leader would still publish.
	unpublished int
}

// repeats reports whether the server has failed in the same way, and at the same position, as before.
func (r decodablePart) repeats(earlier decodablePart) bool {
	return r.failure != nil && r.last == earlier.last && pg.SQLState(r.failure) == pg.SQLState(earlier.failure)
}

// approveReplacement fails unless a slot that [slotReader.examine] has given up on can deliver nothing more. It is
// called before replaceSlot, except where no leader may publish from the slot. The stream may be nil.
func approveReplacement(ctx context.Context, w *workspace, stream ledger.Stream, by initiator) error {
	info, err := slot.Read(ctx, w.conn, w.outbox.Slot)
	if err != nil || info.Health() != slot.Usable {
		return err
	}

	w.progress.Begin("reading what is left in the slot", 0)

	first, err := readDecodablePart(ctx, w, stream)

	switch {
	case err != nil:
		return err
	case first.failure == nil:
		return intermittentFailureError(w.outbox)
	case first.unpublished > 0:
		return unpublishedError(w.outbox, first, by)
	case fault.NeedsNewSlot(first.failure):
		return nil
	case by == automatically:
		return first.failure
	}

	// The cause is not known to be permanent. A slot that fails only now and then still has its events, so it is
	// given up only if it fails again in the same way.
	second, err := readDecodablePart(ctx, w, stream)
	if err != nil {
		return err
	}
	if !second.repeats(first) {
		return intermittentFailureError(w.outbox)
	}

	return nil
}

// readDecodablePart waits for the slot, which a failing forwarder holds during each of its attempts.
func readDecodablePart(ctx context.Context, w *workspace, stream ledger.Stream) (r decodablePart, err error) {
	wasFree, err := poll(ctx, stallTimeout, slotPollInterval, func() (bool, error) {
		info, err := slot.Read(ctx, w.conn, w.outbox.Slot)
		if err != nil {
			return true, err
		}
		if err := info.Fault(w.outbox); err != nil || info.Active {
			return false, err
		}

		// A forwarder may have acquired the slot just now.
		r, err = readFreeSlot(ctx, w, stream, info)

		return retryOn(err, pgerrcode.ObjectInUse)
	})
	if err != nil || wasFree {
		return r, err
	}

	message := fmt.Sprintf("slot %s is not replaced yet: a leader is still publishing the events that it can deliver", w.outbox.Slot)

	return r, fault.NewTransient(message, "repeat this command once the leader logs that the server cannot read the slot", nil)
}

func readFreeSlot(ctx context.Context, w *workspace, stream ledger.Stream, info *slot.Info) (r decodablePart, err error) {
	isPublished, err := readPublished(ctx, w, stream, info)
	if err != nil {
		return r, err
	}

	err = slot.ReadDeliverable(ctx, w.conn, w.outbox, func(position decode.Position) {
		r.last = position

		if !isPublished(position) {
			r.unpublished++
		}
	})
	if !slot.IsUnreadable(err) {
		return r, err
	}

	r.failure = err

	return r, nil
}

// readPublished returns a function that reports whether a leader would pass over the event at a position: it is
// at or before the high-water mark, or has a dead letter. Event IDs would not do, because the receipts of deleted
// rows expire, and a leader does not write them again.
func readPublished(ctx context.Context, w *workspace, stream ledger.Stream, info *slot.Info) (func(decode.Position) bool, error) {
	server, err := catalog.ReadServer(ctx, w.conn)
	if err != nil {
		return nil, err
	}

	newest, err := newestValidReceipt(ctx, w.ledger.Log, stream)
	if err != nil {
		return nil, err
	}

	// The positions of another cluster say nothing about this one.
	var mark decode.Position
	if newest.Mark.SystemID == server.SystemIdentifier {
		mark = newest.Mark.Position
	}

	source := server.SystemIdentifier + "/" + w.outbox.Source

	deadLetters, _, err := deadletter.PositionsFrom(ctx, w.conn, w.outbox, source, info.ConfirmedLSN())
	if err != nil {
		return nil, err
	}

	return func(position decode.Position) bool { return position.Compare(mark) <= 0 || deadLetters[position] }, nil
}

// newestValidReceipt leaves out the receipts whose messages the stream has lost, unless the stream is nil.
func newestValidReceipt(ctx context.Context, log ledger.Log, stream ledger.Stream) (ledger.Receipt, error) {
	if stream != nil {
		continuity, err := ledger.CheckContinuity(ctx, log, stream)

		return continuity.Valid, err
	}

	head, err := log.Head(ctx)
	if err != nil {
		return ledger.Receipt{}, err
	}

	return log.Latest(ctx, head.Number)
}

func unpublishedError(outbox definition.Outbox, r decodablePart, by initiator) error {
	message := fmt.Sprintf("slot %s is not replaced yet: it can still deliver %s, which a leader has to publish first",
		outbox.Slot, english.Plural(r.unpublished, "event", ""))

	// The forwarder's next session publishes them, or that of another forwarder is doing so.
	if by == automatically {
		return fault.NewTransient(message, "", nil)
	}

	hint := outbox.Command("start") + " # unless a forwarder is running; its log says when to repeat this command"

	return fault.NewOperator(fault.CodeUndelivered, message, hint, nil)
}

func intermittentFailureError(outbox definition.Outbox) error {
	message := fmt.Sprintf("slot %s is not replaced: the server has failed to decode it, but not again at the same position", outbox.Slot)

	return fault.NewTransient(message, "see the log of PostgreSQL for the cause, and repeat this command", nil)
}
