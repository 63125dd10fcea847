package show

import (
	"context"
	"errors"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// findMessage returns the message of a delivered event, or nil if the stream no longer has it.
//
// The record comes from PostgreSQL's record of the batch in which the event was published. If a batch
// occupies the sequences 100 to 109, its third event is normally at 102. Another publisher's messages may
// lie in between, so the whole range is scanned if that guess is wrong.
func (s *search) findMessage(ctx context.Context, record ledger.EventRecord) (found *stream.MessageInfo, err error) {
	// The stream may have deduplicated the event against the message of another outbox.
	isEvent := func(message *stream.MessageInfo) bool {
		return eventid.Normalize(message.EventID) == record.ID && (message.HasUUID() || message.SourceName() == s.outbox.Source)
	}

	found, err = s.stream.Message(ctx, record.Sequence)
	if err != nil || (found != nil && isEvent(found)) {
		return found, err
	}

	err = s.stream.Scan(ctx, record.FirstSequence, record.LastSequence, func(message *stream.MessageInfo) error {
		if isEvent(message) {
			found = message

			return errStopScan
		}

		return nil
	})
	if errors.Is(err, errStopScan) {
		return found, nil
	}

	return nil, err
}

// errStopScan ends a scan of the stream early. It is not a failure.
var errStopScan = errors.New("found")

// addMessage copies the details of a message to its event. If the row is gone, the event's type and
// aggregate are read from the stream too.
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

// listMessages sets the messages of an event from its receipts.
func (s *search) listMessages(ctx context.Context, e *Event) error {
	for _, record := range s.records.Deliveries(e.EventID) {
		message := Message{StoredAt: record.StoredAt, Republished: optional(record.Republished)}
		if record.HasExactSequence {
			message.Sequence = &record.Sequence
		}

		if s.hasStream {
			found, err := s.findMessage(ctx, record)
			if err != nil {
				return err
			}

			message.IsRemoved = found == nil
			if found != nil {
				message = messageOf(found)
			}
		}

		// Two receipts lead to the same message if the stream has deduplicated the second delivery.
		isListed := slices.ContainsFunc(e.Messages, func(m Message) bool { return m.StoredAt.Equal(message.StoredAt) })
		if !isListed {
			e.Messages = append(e.Messages, message)
		}
	}

	return nil
}

func messageOf(info *stream.MessageInfo) Message {
	return Message{Sequence: &info.Sequence, StoredAt: info.StoredAt, Republished: optional(info.Republished)}
}
