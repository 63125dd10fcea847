package sink

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// Header names. NATS compares them with regard to case.
const (
	hdrMsgID            = "Nats-Msg-Id"
	hdrExpectedStream   = "Nats-Expected-Stream"
	hdrExpectedLastSeq  = "Nats-Expected-Last-Sequence"
	HeaderPosition      = "Outbox-Position"
	HeaderSource        = "Outbox-Source"
	HeaderEventID       = "Outbox-Event-Id"
	HeaderRepublished   = "Outbox-Republished"
	hdrEventType        = "Outbox-Event-Type"
	hdrEventVersion     = "Outbox-Event-Version"
	hdrAggregateType    = "Outbox-Aggregate-Type"
	hdrAggregateID      = "Outbox-Aggregate-Id"
	hdrAggregateVersion = "Outbox-Aggregate-Version"
	hdrOccurredAt       = "Outbox-Occurred-At"
	hdrTraceparent      = "traceparent"
	hdrContentType      = "Content-Type"
	hdrPayloadNull      = "Outbox-Payload-Null"
)

// attributeHeaders are written with the formats payload and cloudevents.
var attributeHeaders = []struct {
	name  string
	field decode.Field
}{
	{hdrEventType, decode.FieldEventType},
	{hdrEventVersion, decode.FieldEventVersion},
	{hdrAggregateType, decode.FieldAggregateType},
	{hdrAggregateID, decode.FieldAggregateID},
	{hdrAggregateVersion, decode.FieldAggregateVersion},
	{hdrOccurredAt, decode.FieldOccurredAt},
}

// extraHeaders reads the headers column: a JSON object of strings. Its keys are
// returned in the order of their names, so that a message does not depend on
// how the column is stored.
func extraHeaders(column []byte) ([]header, error) {
	dec := json.NewDecoder(bytes.NewReader(column))
	var raw map[string]any
	if err := dec.Decode(&raw); err != nil {
		return nil, fmt.Errorf("the headers column is not a JSON object: %w", err)
	}
	out := make([]header, 0, len(raw))
	for name, v := range raw {
		value, ok := v.(string)
		if !ok {
			return nil, fmt.Errorf("header %q is not a string", clip(name))
		}
		if !wire.ValidHeaderName(name) {
			return nil, fmt.Errorf("%q is not a header name that NATS allows", clip(name))
		}
		out = append(out, header{name, value})
	}
	slices.SortFunc(out, func(a, b header) int { return strings.Compare(a.name, b.name) })
	return out, nil
}
