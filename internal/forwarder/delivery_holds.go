package forwarder

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// A dead letter holds back the later events of its aggregate. They are stored as dead letters are, so the slot
// can pass them. Here, B cannot be published, and X belongs to another aggregate:
//
//	position   100   200    300    400   499:0   499:1   500
//	event      A     B      C      X     B       C       D
//	           sent  dead   held   sent  sent    sent    sent
//
// After a retry, B and C are released: they get the new position 499, and are published from the table. If B fails
// again, it becomes a new dead letter. C need not be stored again, because its row in outbox_dead_letter stays
// open, that is, unresolved, until C has been delivered.

// holds has the aggregates whose events must not be published. There is no limit, because a leader that stopped
// could not release any of them.
type holds struct {
	// since has the position of each aggregate's oldest open row. Earlier events are not held, so that they can be
	// restored after a rollback.
	since map[deadletter.Key]decode.Position

	// failedAt has the position at which the release of an aggregate has failed. The zero position means
	// that the failure was in an earlier session, and so precedes every released event that is still to come.
	failedAt map[deadletter.Key]decode.Position
}

func newHolds(stored []deadletter.Hold) *holds {
	h := &holds{
		since:    make(map[deadletter.Key]decode.Position, len(stored)),
		failedAt: map[deadletter.Key]decode.Position{},
	}

	for _, hold := range stored {
		h.since[hold.Key] = hold.Since

		if hold.PrecedesReleased {
			h.failedAt[hold.Key] = decode.Position{}
		}
	}

	return h
}

// blocks reports whether an event has to wait for an earlier one of its aggregate.
func (h *holds) blocks(e *entry) bool {
	if len(h.since) == 0 {
		return false
	}

	key := deadletter.KeyOf(e.event)
	position := e.event.Position

	// A released event is older than the rows that were left out of its release, in spite of its position.
	if e.isReleased() {
		failedAt, hasFailed := h.failedAt[key]

		// An event that is restored after a rollback has been published once, so it preceded that failure.
		precedesFailure := e.restored && failedAt == decode.Position{}

		return hasFailed && !precedesFailure && failedAt.Compare(position) < 0
	}

	since, isHeld := h.since[key]

	return isHeld && since.Compare(position) < 0
}

// add makes an event hold the later ones of its aggregate.
func (h *holds) add(e *entry) {
	key := deadletter.KeyOf(e.event)
	if key == 0 || h.blocks(e) {
		return
	}

	position := e.event.Position

	if e.isReleased() {
		h.failedAt[key] = position
	}

	if since, isHeld := h.since[key]; !isHeld || position.Compare(since) < 0 {
		h.since[key] = position
	}
}

// omitIfStillHeld omits a released event that follows a failure, and whose row is still open.
func (h *holds) omitIfStillHeld(e *entry) {
	if e.isReleased() && !e.restored && h.blocks(e) {
		e.hasDeadLetter = true
	}
}

// resumeHolds gives the publisher the holds of earlier sessions. Nothing may have been queued yet.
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

// reloadHolds replaces the publisher's holds by those in PostgreSQL. The queue and the page must be empty.
func (r *restorer) reloadHolds(ctx context.Context) error {
	released, err := r.readReleased(ctx)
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

// readReleased returns the numbers of the dead letters and held events that are placed, and have yet to be queued.
func (r *restorer) readReleased(ctx context.Context) (numbers []int64, err error) {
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
