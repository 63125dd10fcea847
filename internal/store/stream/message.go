package stream

import (
	"context"
	"encoding/json"
	"net/url"
	"strings"
	"time"

	"github.com/nats-io/nats.go"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// MessageInfo describes a stored message. A field is empty if the message does not have its header.
type MessageInfo struct {
	Sequence    uint64    `json:"sequence"`
	Subject     string    `json:"subject"`
	StoredAt    time.Time `json:"stored_at"`
	Position    string    `json:"position"`
	EventID     string    `json:"event_id"`
	MessageID   string    `json:"-"`
	Source      string    `json:"-"`
	AggregateID string    `json:"-"`
	Republished string    `json:"-"`
}

func newMessageInfo(sequence uint64, subject string, storedAt time.Time, header nats.Header) *MessageInfo {
	return &MessageInfo{
		Sequence:    sequence,
		Subject:     subject,
		StoredAt:    storedAt,
		Position:    header.Get(wire.HeaderPosition),
		EventID:     eventIDOf(header),
		MessageID:   header.Get(wire.HeaderMsgID),
		Source:      header.Get(wire.HeaderSource),
		AggregateID: header.Get(wire.HeaderAggregateID),
		Republished: wire.RepublishedReason(header.Get(wire.HeaderRepublished), header.Get(wire.HeaderMsgID)),
	}
}

// eventIDOf returns the event ID as it is in the row. A percent sign in Outbox-Event-Id may or may
// not begin an escape, whereas the encoding in Nats-Msg-Id is reversible.
func eventIDOf(header nats.Header) string {
	id := header.Get(wire.HeaderEventID)
	if !strings.Contains(id, "%") {
		return id
	}

	_, encoded, found := strings.Cut(header.Get(wire.HeaderMsgID), "/")
	encoded, _, _ = strings.Cut(encoded, "~")

	decoded, err := url.PathUnescape(encoded)
	if !found || err != nil {
		return id
	}

	return decoded
}

// IsRequestedCopy reports whether the message stems from a replay, retry or repair, so that the
// stream may legitimately contain its event more than once.
func (m *MessageInfo) IsRequestedCopy() bool {
	return wire.IsRequestedCopy(m.Republished)
}

// SystemID returns the system identifier in Source.
func (m *MessageInfo) SystemID() string {
	systemID, _, _ := strings.Cut(m.Source, "/")

	return systemID
}

// SourceName returns the name in Source, without the system identifier.
func (m *MessageInfo) SourceName() string {
	_, name, _ := strings.Cut(m.Source, "/")

	return name
}

// HasUUID reports whether the event ID is a UUID. Any other ID identifies an event only together with
// its position, because a sequence can issue it again.
func (m *MessageInfo) HasUUID() bool {
	// Other IDs are prefixed with the source and a slash, and positions have a slash too.
	id, _, _ := strings.Cut(m.MessageID, "~")

	return !strings.Contains(id, "/")
}

// Attributes describe the event of a message. A field is empty if the event has no such value.
type Attributes struct {
	EventType     string `json:"eventType"`
	AggregateType string `json:"aggregateType"`
	AggregateID   string `json:"aggregateId"`
	OccurredAt    string `json:"occurredAt"`
}

// Attributes reads them from the headers or the envelope of a message. They are empty if there is no such message.
func (r Reader) Attributes(ctx context.Context, sequence uint64) (Attributes, error) {
	m, err := r.client.LeaderMessage(ctx, r.stream, sink.MessageQuery{Sequence: sequence, WithBody: true})
	if err != nil || m == nil {
		return Attributes{}, err
	}

	attributes := Attributes{
		EventType:     m.Header.Get(wire.HeaderEventType),
		AggregateType: m.Header.Get(wire.HeaderAggregateType),
		AggregateID:   m.Header.Get(wire.HeaderAggregateID),
		OccurredAt:    m.Header.Get(wire.HeaderOccurredAt),
	}

	if attributes == (Attributes{}) {
		_ = json.Unmarshal(m.Data, &attributes) // A body that is no envelope has none.
	}

	return attributes, nil
}
