package show

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// setState concludes the state of an event from where locateEvents has found it. An open dead letter takes
// precedence, then the receipt that records what became of the event, and then the slot. The state stays
// undetermined if nothing is known of the event.
func (s *search) setState(ctx context.Context, e *Event) error {
	mention, isMentioned := s.mention(e.EventID)
	record, isDeadLetter := s.deadLetters[e.EventID]

	hasPosition := isMentioned && mention.Position != (decode.Position{})
	if hasPosition && e.State == undetermined {
		e.Position = new(mention.Position.String())
	}

	switch {
	case e.State != undetermined:
		// addOrphans has set the state already.

	case isDeadLetter && record.IsHeld():
		e.addDeadLetter(record)
		e.set(Held, record.Reason, rules.DeadLetterHint(s.outbox, record))

	case isDeadLetter:
		e.addDeadLetter(record)
		e.set(DeadLetter, record.ReasonCode+": "+record.Reason, rules.DeadLetterHint(s.outbox, record))

	case isMentioned && mention.State == ledger.Stored && !s.hasStream:
		e.set(Delivered, "its delivery is recorded, but the stream could not be searched for its message", "")
		e.addReceipt(mention)

	case isMentioned && mention.State == ledger.Stored:
		return s.setStateFromStream(ctx, e, mention)

	case isMentioned:
		s.setStateFromReceipt(e, mention)

	case s.inSlot[e.EventID]:
		e.set(Waiting, "it is in the slot", s.outbox.Command("status"))

		// If the stream ends at sequence 105 and the receipts at 100, the event may be among the last five.
		e.mayBePublished = s.continuity.Stream.LastSequence > s.continuity.Newest.Mark.Sequence

	case !e.hasRow():
		// There is no trace of it.

	// Either the leader has reported the row as missed, or the slot was read and does not have it.
	case s.inGap[e.EventID], s.wasSlotSearched():
		e.set(Missing, "the slot has skipped its row, and will not deliver it", s.outbox.Command("recover"))

	default:
		e.set(Waiting, "its delivery is not recorded yet, and the slot could not be searched for it", s.outbox.Command("status"))
		e.mayBePublished = true
	}

	return nil
}

// setStateFromReceipt sets the state of an event whose receipt is not that of a delivery.
func (s *search) setStateFromReceipt(e *Event, mention ledger.Mention) {
	e.AcceptedAt = mention.AcceptedAt
	e.AcceptedBy = mention.AcceptedBy

	switch {
	case mention.State == ledger.Owed:
		e.set(Waiting, "the leader has yet to publish it from the table", s.outbox.Command("status"))
		e.mayBePublished = true
	case mention.HasAgedOut:
		e.set(Delivered, "its message had aged out when the stream was copied or backed up", "")
		e.isRemoved = true
	case mention.State == ledger.Skipped && mention.AcceptedAt != nil:
		e.set(Skipped, "it was missing from the stream, and an operator has accepted that", s.replayHint(e))
	case mention.State == ledger.Skipped:
		e.set(Skipped, "it was left out by the backfill, or an operator has discarded it", s.replayHint(e))
	case mention.AcceptedAt != nil:
		e.set(Skipped, "it was "+string(mention.State)+", and an operator has accepted that", "")
	case mention.State == ledger.Lost:
		e.set(Lost, "both its message and its row are gone", s.acceptHint())
	default:
		e.set(Orphaned, "it was published, but PostgreSQL has lost its transaction in a failover", s.acceptHint())
	}
}

// setStateFromStream sets the state of an event that was delivered according to its receipt, by whether
// the stream still has its message.
func (s *search) setStateFromStream(ctx context.Context, e *Event, mention ledger.Mention) error {
	switch isConfirmed := mention.IsConfirmedBy(s.continuity); {
	case !isConfirmed && s.continuity.Outcome == ledger.Recreated:
		e.set(Missing, "the stream was recreated", s.outbox.Command("recover"))

		return nil

	case !isConfirmed && s.continuity.Outcome == ledger.RolledBack:
		e.set(Waiting, "the stream has lost its message, which the leader republishes", s.outbox.Command("status"))
		e.mayBePublished = true

		return nil
	}

	message, err := s.findMessage(ctx, mention)
	if err != nil {
		return err
	}

	if message != nil {
		e.State = Delivered

		return s.addMessage(ctx, e, message)
	}

	e.addReceipt(mention)
	e.isRemoved = true

	return s.setRemovedState(ctx, e, mention)
}

// setRemovedState tells a message that the stream's retention has removed from one that was deleted.
// IsExcusedBy reports the former. It may refresh s.continuity, which has the status of the stream.
func (s *search) setRemovedState(ctx context.Context, e *Event, mention ledger.Mention) (err error) {
	// Retention may have removed the message since the stream's status was read.
	if !mention.IsExcusedBy(s.continuity) {
		if s.continuity, err = ledger.CheckContinuity(ctx, s.ledger.Log, s.stream); err != nil {
			return err
		}
	}

	switch {
	case !mention.IsExcusedBy(s.continuity) && e.hasRow():
		e.set(Missing, "its message was deleted from the stream", s.outbox.Command("recover"))
	case !mention.IsExcusedBy(s.continuity):
		e.set(Lost, "its message was deleted from the stream, and its row is gone", s.acceptHint())
	case s.continuity.Stream.Retention != "limits":
		e.set(Delivered, "the stream keeps a message only until it has been consumed", "")
	default:
		e.set(Delivered, "its message has aged out of the stream, or was purged", "")
	}

	return nil
}

func (s *search) acceptHint() string {
	return s.outbox.Command("accept") + " # lists the incident with its ID"
}

func (s *search) replayHint(e *Event) string {
	if !e.hasRow() {
		return ""
	}

	return s.outbox.Command("replay --event-id "+definition.QuoteShell(e.EventID)) + " # publishes it"
}
