package show

import (
	"context"
	"errors"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// determineState sets the state of an event, unless it has one or nothing is known of the event.
func (s *search) determineState(ctx context.Context, e *Event) error {
	m, isMentioned := s.mention(e.EventID)
	record, isDeadLetter := s.deadLetters[e.EventID]

	if isMentioned && m.Position != (decode.Position{}) && e.State == "" {
		e.Position = new(m.Position.String())
	}

	switch {
	case e.State != "":
		// It is an orphan.

	case isDeadLetter:
		e.addDeadLetter(record)
		e.set(DeadLetter, record.ReasonCode+": "+record.Reason, record.RetryCommand(s.outbox)+" # first "+record.Fix)

	case isMentioned && m.State == ledger.Stored && !s.hasStream:
		e.set(Delivered, "it has a receipt; the stream could not be searched for its message", "")
		e.addReceipt(m)

	case isMentioned && m.State == ledger.Stored:
		return s.explainStored(ctx, e, m)

	case isMentioned:
		s.explainUnstored(e, m)

	case s.inSlot[e.EventID]:
		e.set(Waiting, "it is in the slot", s.outbox.Command("status"))
		e.mayBePublished = s.continuity.Stream.LastSequence > s.continuity.Newest.Mark.Sequence

	case !e.hasRow():
		// There is no trace of it.

	case s.inGap[e.EventID], s.inSlot != nil:
		e.set(Gap, "its row has no receipt, and the slot will not deliver it", s.outbox.Command("recover"))

	default:
		e.set(Waiting, "it has no receipt yet; the slot could not be searched for it", s.outbox.Command("status"))
		e.mayBePublished = true
	}

	return nil
}

func (s *search) explainUnstored(e *Event, m ledger.Mention) {
	accept := s.outbox.Command("accept incidents --yes") + " # once you have dealt with the consequences"

	e.AcceptedAt = m.AcceptedAt
	e.AcceptedBy = m.AcceptedBy

	switch {
	case m.State == ledger.Owed:
		e.set(Waiting, "the leader has yet to publish it from the table", s.outbox.Command("status"))
		e.mayBePublished = true
	case m.State == ledger.Skipped && m.AcceptedAt != nil:
		e.set(Skipped, "it was in a gap or missing from the stream, and an operator has given it up", s.replayHint(e))
	case m.State == ledger.Skipped:
		e.set(Skipped, "it was left out by the backfill, or an operator has discarded it", s.replayHint(e))
	case m.AcceptedAt != nil:
		e.set(Skipped, "it was "+string(m.State)+", and an operator has accepted that", "")
	case m.State == ledger.Lost:
		e.set(Lost, "neither its message nor its row is left", accept)
	default:
		e.set(Orphaned, "it was published, but PostgreSQL has lost its transaction in a failover", accept)
	}
}

func (s *search) explainStored(ctx context.Context, e *Event, m ledger.Mention) error {
	switch isConfirmed := m.IsConfirmedBy(s.continuity); {
	case !isConfirmed && s.continuity.Outcome == ledger.Recreated:
		e.set(Missing, "the stream was recreated", s.outbox.Command("recover"))

		return nil

	case !isConfirmed && s.continuity.Outcome == ledger.RolledBack:
		e.set(Waiting, "the stream has lost its message, which the leader republishes", s.outbox.Command("status"))
		e.mayBePublished = true

		return nil
	}

	message, err := s.findMessage(ctx, m)
	if err != nil {
		return err
	}

	if message != nil {
		e.State = Delivered

		return s.addMessage(ctx, e, message)
	}

	e.addReceipt(m)
	e.isRemoved = true

	return s.explainRemoval(ctx, e, m)
}

func (s *search) explainRemoval(ctx context.Context, e *Event, m ledger.Mention) (err error) {
	// Retention may have removed the message since the stream's status was read.
	if !m.IsExcusedBy(s.continuity) {
		if s.continuity, err = ledger.CheckContinuity(ctx, s.ledger.Log, s.stream); err != nil {
			return err
		}
	}

	switch {
	case !m.IsExcusedBy(s.continuity):
		e.set(Missing, "its message was deleted from the stream", s.replayHint(e))
	case s.continuity.Stream.Retention != "limits":
		e.set(Delivered, "the stream keeps a message only until it has been consumed", "")
	default:
		e.set(Delivered, "its message has aged out of the stream, or was purged", "")
	}

	return nil
}

func (s *search) replayHint(e *Event) string {
	if !e.hasRow() {
		return ""
	}

	return s.outbox.Command("replay --event-id "+definition.QuoteShell(e.EventID)) + " # publishes it"
}

// errFound ends a scan.
var errFound = errors.New("found")

// findMessage returns the message of a stored event, or nil.
func (s *search) findMessage(ctx context.Context, m ledger.Mention) (found *stream.MessageInfo, err error) {
	// The stream may have deduplicated the event against the message of another outbox.
	isEvent := func(message *stream.MessageInfo) bool {
		return ledger.NormalizeID(message.EventID) == m.ID && (message.HasUUID() || message.SourceName() == s.outbox.Source)
	}

	found, err = s.stream.Message(ctx, m.Sequence)
	if err != nil || (found != nil && isEvent(found)) {
		return found, err
	}

	err = s.stream.Scan(ctx, m.FirstSequence, m.LastSequence, func(message *stream.MessageInfo) error {
		if isEvent(message) {
			found = message

			return errFound
		}

		return nil
	})
	if errors.Is(err, errFound) {
		return found, nil
	}

	return nil, err
}

func (s *search) addMessage(ctx context.Context, e *Event, message *stream.MessageInfo) error {
	e.Subject = &message.Subject
	e.Sequence = &message.Sequence
	e.Position = &message.Position
	e.StoredAt = &message.StoredAt

	if e.hasRow() {
		return nil
	}

	attributes, err := s.stream.Attributes(ctx, message.Sequence)
	e.addAttributes(attributes)

	return err
}
