package forwarder

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// holds keeps the events of an aggregate, such as one order, in sequence when one of them cannot be
// published. That event is stored as a dead letter, and the later events of its aggregate are held:
// they too go to the table outbox_dead_letter instead of the stream. Other aggregates are not
// delayed.
//
// Here, A to D belong to one aggregate and X to another. B is too large, until an operator raises the
// limit and retries it. A position is an event's place in commit order:
//
//	position   100   200          300   400   499:0  499:1  500
//	event      A     B            C     X     B      C      D
//	result     sent  dead letter  held  sent  sent   sent   sent
//
// The retry releases B and C: they get new positions at the current end of the log, and reach the
// publisher a second time. If B fails again, C has to go on waiting.
//
// The number of aggregates is not limited, because a leader that stopped at a limit could not carry
// out the retries that reduce it. A holds value is not safe for concurrent use.
type holds struct {
	// heldAfter maps an aggregate to the position of its oldest unresolved dead letter or held event:
	// 200 in the example. Only later events are held, so A can be published again if the stream loses
	// it.
	heldAfter map[deadletter.Key]decode.Position

	// retryFailedAt maps an aggregate to the position at which a released event has failed again: 499:0
	// if B does. For a failure that was loaded from PostgreSQL, the position is failedBeforeLoad.
	retryFailedAt map[deadletter.Key]decode.Position
}

// noAggregate is the key of an event without an aggregate ID. Such an event holds no other.
const noAggregate deadletter.Key = 0

// failedBeforeLoad precedes the position of every released event that is still to come.
var failedBeforeLoad decode.Position

// newHolds returns the holds that the unresolved rows of outbox_dead_letter impose.
func newHolds(stored []deadletter.Hold) *holds {
	h := &holds{
		heldAfter:     make(map[deadletter.Key]decode.Position, len(stored)),
		retryFailedAt: map[deadletter.Key]decode.Position{},
	}

	for _, hold := range stored {
		h.heldAfter[hold.Key] = hold.Since

		if hold.PrecedesReleased {
			h.retryFailedAt[hold.Key] = failedBeforeLoad
		}
	}

	return h
}

// blocks reports whether an event has to wait for an earlier one of its aggregate.
func (h *holds) blocks(e *entry) bool {
	if len(h.heldAfter) == 0 {
		return false
	}

	key := deadletter.KeyOf(e.event)
	position := e.event.Position

	// heldAfter does not apply to a released event, whose new position makes it look newer than events
	// that it originally preceded. Only a failed retry before it holds it back.
	if e.isReleased() {
		retryFailedAt, hasFailed := h.retryFailedAt[key]

		// A restored event was in the stream until the stream lost it. The event could not have been
		// published after a stored failure, so it came first, and may be published again.
		precedesFailure := e.restored && retryFailedAt == failedBeforeLoad

		return hasFailed && !precedesFailure && retryFailedAt.Compare(position) < 0
	}

	heldAfter, isHeld := h.heldAfter[key]

	return isHeld && heldAfter.Compare(position) < 0
}

// add records that e cannot be published, so that the later events of its aggregate are held. It does
// nothing if e is itself held, or has no aggregate ID.
func (h *holds) add(e *entry) {
	key := deadletter.KeyOf(e.event)
	if key == noAggregate || h.blocks(e) {
		return
	}

	position := e.event.Position

	if e.isReleased() {
		h.retryFailedAt[key] = position
	}

	if heldAfter, isHeld := h.heldAfter[key]; !isHeld || position.Compare(heldAfter) < 0 {
		h.heldAfter[key] = position
	}
}

// omitIfStillHeld sets e.hasDeadLetter if e has been released but is blocked again, like C after a
// second failure of B. The row that was stored for C remains unresolved until C is delivered, so the
// publisher can skip C without storing it twice.
func (h *holds) omitIfStillHeld(e *entry) {
	if e.isReleased() && !e.restored && h.blocks(e) {
		e.hasDeadLetter = true
	}
}

// resumeHolds tells the publisher which aggregates are blocked by the dead letters of earlier
// sessions. It must be called before any event is queued.
func (r *restorer) resumeHolds(ctx context.Context) error {
	hasOpen, err := r.ledger.ResumeRelease(ctx)
	if err != nil || !hasOpen {
		return err
	}

	// The last leader may have published a retry without recording it. This session has found the
	// message, but the dead letter counts as resolved only once that delivery is stored.
	if err := r.receipts.Sync(ctx); err != nil {
		return err
	}

	return r.reloadHolds(ctx)
}

// reloadHolds reads the blocked aggregates from PostgreSQL, and sends them to the publisher. No event
// may be waiting in the restorer or in the queue.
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

// pendingReleases returns the row numbers of the dead letters and held events that have been released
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
