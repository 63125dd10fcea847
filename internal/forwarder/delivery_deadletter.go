package forwarder

import (
	"cmp"
	"context"
	"slices"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// held stands in for the poison of an event that has none of its own; see delivery_holds.go.
var held = &sink.Poison{Code: deadletter.ReasonHeld, Reason: "an earlier event of its aggregate is a dead letter"}

// deadLetterWriter stores the poison events and the held events of one session. Only the publisher's
// goroutine uses it.
type deadLetterWriter struct {
	store    deadLetterStore
	ledger   releaseLog
	receipts *ledger.Recorder
	stream   streamConn
	window   *window
	origin   origin
	observer *publishObserver

	// refreshedAtLSN is that of the last release for which the server's limits were read anew.
	refreshedAtLSN pglogrepl.LSN
}

// storeUnpublishable stores those of the next entries that are poison or held, in one statement. Publishing can
// then omit all of them without splitting a batch.
func (w *deadLetterWriter) storeUnpublishable(ctx context.Context, entries []*entry) error {
	// Do not reject events on the basis of a stale stream configuration: an operator may just have raised
	// the maximum message size.
	if _, err := w.stream.Check(ctx); err != nil {
		return err
	}

	// A dead letter waits for the earlier events of its aggregate, which the server may yet reject. That keeps
	// the rows in the order of the events.
	hasUnpublished := map[deadletter.Key]bool{}

	var rejected []*entry

	for _, e := range entries {
		key := deadletter.KeyOf(e.event)
		if hasUnpublished[key] {
			continue
		}

		if w.reject(e) {
			rejected = append(rejected, e)
		} else if !e.isOmitted() && key != 0 {
			hasUnpublished[key] = true
		}
	}

	return w.write(ctx, rejected)
}

// reject reports whether an event needs a new row. If so, it sets its poison, and holds its aggregate.
func (w *deadLetterWriter) reject(e *entry) bool {
	holds := w.window.holds

	holds.omitIfStillHeld(e)
	if e.isOmitted() {
		return false
	}

	if e.poison == nil {
		e.poison = w.stream.Validate(e.message)
	}
	if e.poison == nil && holds.blocks(e) {
		e.poison = held
	}
	if e.poison == nil {
		return false
	}

	holds.add(e)

	return true
}

func (w *deadLetterWriter) write(ctx context.Context, rejected []*entry) error {
	if len(rejected) == 0 {
		return nil
	}

	batch := deadletter.Batch{Source: w.origin.source(), WalsenderPID: w.origin.WalsenderPID}

	for _, e := range rejected {
		row := deadletter.Entry{
			Event:      e.event,
			Subject:    e.poison.Subject,
			ReasonCode: e.poison.Code,
			Reason:     e.poison.Reason,
			IsQueued:   e.poison == held || w.window.holds.blocks(e),
			Retried:    e.deadLetter,
		}
		if e.poison == held {
			row.Subject = e.message.Subject
		}

		batch.Entries = append(batch.Entries, row)
	}

	storedLSN, err := w.store.storeDeadLetters(ctx, batch)
	if err != nil {
		return err
	}

	// Say that the event is at 100, and that its dead letter commits at 400. A standby server that is
	// promoted at 300 is missing the dead letter, so its copy of the slot must not have passed the event.
	w.window.holdSlot(storedLSN)

	for _, e := range rejected {
		e.hasDeadLetter = true
		w.observer.deadLetterStored(e)
	}

	return nil
}

// restoreLost stores the dead letters and held events again that a failover has lost. The entries precede the
// high-water mark, so each of an earlier timeline was either published or stored here.
//
// The receipts tell which, unless messages were removed before they could be read back. inferred is then not nil,
// and the events that may have had those messages are examined as if they were new.
func (w *deadLetterWriter) restoreLost(ctx context.Context, entries []*entry, inferred *inference) (err error) {
	var lost []*entry

	for _, e := range entries {
		if e.event.Position.Timeline != w.origin.Timeline && !e.isOmitted() {
			lost = append(lost, e)
		}
	}

	if len(lost) == 0 {
		return nil
	}

	if lost, err = w.withoutReceipt(ctx, lost); err != nil {
		return err
	}

	if inferred != nil {
		lost = inferred.withoutMessage(lost)
	}

	for _, e := range lost {
		mayBePublished := inferred != nil && inferred.covers(e)

		// If the cause is gone, or only the server knows it, the next release tries the event again.
		if e.poison == nil && !mayBePublished {
			e.poison = cmp.Or(w.stream.Validate(e.message), held)
		}
	}

	lost = slices.DeleteFunc(lost, func(e *entry) bool { return !w.reject(e) })
	if len(lost) == 0 {
		return nil
	}

	if err := w.ledger.RequestRelease(ctx); err != nil {
		return err
	}

	return w.write(ctx, lost)
}

// withoutReceipt removes the entries that have a receipt.
func (w *deadLetterWriter) withoutReceipt(ctx context.Context, entries []*entry) ([]*entry, error) {
	ctx, cancel := context.WithTimeout(ctx, resumeTimeout)
	defer cancel()

	if err := w.receipts.Sync(ctx); err != nil {
		return nil, err
	}

	ids := make([]string, len(entries))
	for i, e := range entries {
		ids[i] = ledger.NormalizeID(e.id)
	}

	hasReceipt, err := w.ledger.Recorded(ctx, entries[0].event.Position, ids)
	if err != nil {
		return nil, err
	}

	return slices.DeleteFunc(entries, func(e *entry) bool { return hasReceipt[ledger.NormalizeID(e.id)] }), nil
}

// refreshLimits makes a release use the present limits of the server. It reports whether it has read them, in
// which case the connection may have changed.
func (w *deadLetterWriter) refreshLimits(ctx context.Context, head *entry) bool {
	lsn := head.event.Position.CommitLSN
	if !head.isReleased() || head.restored || lsn == w.refreshedAtLSN {
		return false
	}

	w.refreshedAtLSN = lsn

	if err := w.stream.RefreshMaxPayload(ctx); err != nil {
		w.observer.log.Warn("cannot read the server's max_payload", "error", err.Error(), "effect", "the retry uses the last known limit")
	}

	return true
}
