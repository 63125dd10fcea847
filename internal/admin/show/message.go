package show

import (
	"context"
	"errors"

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
