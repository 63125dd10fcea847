package outbox

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"
	"unicode/utf8"

	"github.com/google/uuid"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// Event is one row of the outbox table. The JSON names are the columns.
type Event struct {
	// ID identifies the event for consumers. Zero: a new UUID of version 7.
	ID uuid.UUID `json:"event_id"`

	// AggregateType and AggregateID name what the event is about. Both are required.
	AggregateType string `json:"aggregate_type"`
	AggregateID   string `json:"aggregate_id"`
	// AggregateVersion is the version of the aggregate after the event. Zero: none. The table
	// takes each version of an aggregate once for each Type.
	AggregateVersion int64 `json:"aggregate_version,omitzero"`

	// Type says what happened. It is required.
	Type string `json:"event_type"`
	// Version is the version of the payload's format. Zero: 1.
	Version int `json:"event_version,omitzero"`

	// Topic is the NATS subject. Empty: the forwarder makes it from its template.
	Topic string `json:"topic,omitzero"`

	// Payload is stored as encoding/json writes it. A []byte is JSON already. JSON null becomes
	// SQL NULL.
	Payload any `json:"payload"`

	// Headers are more headers of the message.
	Headers map[string]string `json:"headers,omitempty"`

	// Traceparent is the W3C trace context. Empty: the one of the OpenTelemetry span in ctx.
	Traceparent string `json:"traceparent,omitzero"`

	// OccurredAt is stored in microseconds. Zero: the start of the transaction.
	OccurredAt time.Time `json:"occurred_at,omitzero"`
}

// marshal returns the event as JSON. It refuses what could never be published.
func (ev Event) marshal() ([]byte, error) {
	for _, required := range []string{ev.AggregateType, ev.AggregateID, ev.Type} {
		if required == "" || !utf8.ValidString(required) {
			return nil, errors.New("the type, the aggregate type or the aggregate ID is empty or not UTF-8")
		}
	}
	if ev.Topic != "" {
		if reason := wire.InvalidSubject(ev.Topic); reason != "" {
			return nil, fmt.Errorf("the topic is not a subject: %s", reason)
		}
		if len(ev.Topic) > wire.MaxSubjectBytes || wire.ReservedSubject(ev.Topic) {
			return nil, fmt.Errorf("the topic is longer than %d bytes or belongs to the NATS server", wire.MaxSubjectBytes)
		}
	}
	for name := range ev.Headers {
		if !wire.ValidHeaderName(name) || wire.ReservedHeader(name) {
			return nil, fmt.Errorf("header %.80q is not a valid name, or the forwarder sets it", name)
		}
	}
	if raw, ok := ev.Payload.([]byte); ok {
		ev.Payload = json.RawMessage(raw)
	}
	return json.Marshal(ev)
}
