package sink

import (
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// This file implements the binary content mode of
// https://github.com/cloudevents/spec/blob/main/cloudevents/bindings/nats-protocol-binding.md.

const cloudEventsPrefix = "ce-"

// cloudEventsAttributes are derived from the event. The headers column can add any other attribute.
var cloudEventsAttributes = []string{
	wire.HeaderCESpecVersion,
	wire.HeaderCEID,
	wire.HeaderCESource,
	wire.HeaderCEType,
	wire.HeaderCESubject,
	wire.HeaderCETime,
}

func (e *Encoder) writeCloudEventsAttributes(event *decode.Event) {
	e.headers.addString(wire.HeaderCESpecVersion, "1.0")
	e.writeCloudEventsHeader(wire.HeaderCEID, event.Value(decode.FieldEventID))
	e.writeCloudEventsHeader(wire.HeaderCESource, []byte(e.source))
	e.writeCloudEventsHeader(wire.HeaderCEType, event.Value(decode.FieldEventType))

	// The subject is optional, but must not be empty.
	if subject := event.Value(decode.FieldAggregateID); len(subject) > 0 {
		e.writeCloudEventsHeader(wire.HeaderCESubject, subject)
	}

	occurredAt := event.Value(decode.FieldOccurredAt)
	if hasTimeColumn(event) {
		occurredAt = appendTime(nil, occurredAt)
	}

	// The time is optional, but must be in RFC 3339 format.
	if _, err := time.Parse(time.RFC3339, string(occurredAt)); err == nil {
		e.writeCloudEventsHeader(wire.HeaderCETime, occurredAt)
	}
}

func (e *Encoder) writeCloudEventsHeader(name string, value []byte) {
	e.headers.addFunc(name, func(b []byte) []byte { return appendCloudEventsValue(b, value) })
}

func appendCloudEventsValue(b, value []byte) []byte {
	for _, c := range value {
		needsEscape := c <= ' ' || c > '~' || c == '"' || c == '%'
		if needsEscape {
			b = wire.AppendPercent(b, c)
		} else {
			b = append(b, c)
		}
	}

	return b
}
