package outbox

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strconv"
	"time"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/google/uuid"
	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/outbox/internal/wire"
)

// Event is a row of the outbox table. Its JSON keys are the column names. AggregateType, AggregateID
// and Type are required.
type Event struct {
	// ID is the key by which consumers deduplicate the event. It must be a UUID, like the column.
	// Defaults to a new UUIDv7.
	ID string `json:"event_id"`

	// AggregateType and AggregateID identify the entity that the event is about, such as "order"
	// and "42".
	AggregateType string `json:"aggregate_type"`
	AggregateID   string `json:"aggregate_id"`

	// AggregateVersion is the version of the aggregate after the event. The table rejects a second
	// event with the same aggregate, version and Type. Zero means unversioned.
	AggregateVersion int64 `json:"aggregate_version,omitzero"`

	// Type names what happened, such as "OrderPlaced".
	Type string `json:"event_type"`

	// Version is the version of the payload's schema. Defaults to 1.
	Version int `json:"event_version,omitzero"`

	// Topic is the NATS subject, of at most 1,024 bytes. By default, the forwarder derives the
	// subject from its template.
	Topic string `json:"topic,omitzero"`

	// Payload is marshaled with encoding/json, except that a []byte must already contain JSON.
	// JSON null is stored as SQL NULL. A number beyond the range of PostgreSQL's numeric type, such
	// as 1e999999, is rejected only by the server, which aborts the transaction.
	Payload any `json:"payload"`

	// Headers are added to the NATS message. Names that NATS or the forwarder reserves, such as
	// Nats-Msg-Id, are rejected.
	Headers map[string]string `json:"headers,omitempty"`

	// Traceparent is the W3C trace context. Defaults to that of the OpenTelemetry span in the
	// context passed to Append, if there is one. That span's trace state then becomes the header tracestate.
	Traceparent string `json:"traceparent,omitzero"`

	// OccurredAt is stored with microsecond precision. Defaults to the start of the transaction.
	OccurredAt time.Time `json:"occurred_at,omitzero"`
}

// canonicalID returns a UUID in the form in which consumers receive it, or a new one if id is empty.
func canonicalID(id string) (string, error) {
	if id == "" {
		return uuid.Must(uuid.NewV7()).String(), nil // This fails only if the random source does.
	}

	parsed, err := uuid.Parse(id)
	if err != nil {
		return "", fmt.Errorf("ID %.80q is not a UUID", id)
	}

	return parsed.String(), nil
}

// withTraceContext returns the event with the W3C trace context of a span. OpenTelemetry's package propagation could
// format that too, but would link net/http into every producer.
func (e Event) withTraceContext(span trace.SpanContext) Event {
	e.Traceparent = fmt.Sprintf("00-%s-%s-%s", span.TraceID(), span.SpanID(), span.TraceFlags()&trace.FlagsSampled)

	// The map belongs to the caller, and the caller's own tracestate takes precedence.
	if state := span.TraceState().String(); state != "" {
		headers := map[string]string{"tracestate": state}
		maps.Copy(headers, e.Headers)
		e.Headers = headers
	}

	return e
}

// marshal validates the event and encodes it as a single line of JSON.
func (e Event) marshal() ([]byte, error) {
	if err := e.validate(); err != nil {
		return nil, err
	}

	if raw, ok := e.Payload.([]byte); ok {
		e.Payload = json.RawMessage(raw)
	}

	row, err := json.Marshal(e)
	if err != nil {
		return nil, err
	}

	if err := validateStorable(row); err != nil {
		return nil, err
	}

	return row, nil
}

// validateStorable rejects the text that encoding/json accepts in a document, but jsonb does not.
func validateStorable(document []byte) error {
	if !utf8.Valid(document) {
		return errors.New("the payload is not UTF-8")
	}

	for rest := document; ; {
		start := bytes.IndexByte(rest, '\\')
		if start < 0 {
			return nil
		}

		var char rune
		char, rest = cutEscape(rest[start:])

		if char == 0 {
			return errors.New("it contains a NUL character, which PostgreSQL cannot store")
		}

		if utf16.IsSurrogate(char) {
			var low rune
			low, rest = cutEscape(rest)

			if utf16.DecodeRune(char, low) == utf8.RuneError {
				return fmt.Errorf(`the payload contains the unpaired surrogate \u%04x, which PostgreSQL cannot store`, char)
			}
		}
	}
}

// cutEscape removes the escape sequence at the start of text, which is the rest of a string in a valid JSON
// document. It returns the code unit of a \uXXXX, and utf8.RuneError for anything else.
func cutEscape(text []byte) (char rune, rest []byte) {
	const shortLength, unicodeLength = len(`\n`), len(`\u0000`)

	if text[0] != '\\' {
		return utf8.RuneError, text
	}
	if text[1] != 'u' {
		return utf8.RuneError, text[shortLength:]
	}

	// encoding/json has checked the four digits.
	unit, _ := strconv.ParseUint(string(text[shortLength:unicodeLength]), 16, 16)

	return rune(unit), text[unicodeLength:]
}

// validate rejects an event that could never be published, while the producer can still react.
func (e Event) validate() error {
	return errors.Join(
		validateRequired("AggregateType", e.AggregateType),
		validateRequired("AggregateID", e.AggregateID),
		validateRequired("Type", e.Type),
		validateTopic(e.Topic),
		validateHeaders(e.Headers),
	)
}

func validateRequired(field, value string) error {
	if value == "" {
		return fmt.Errorf("%s is empty", field)
	}
	if !utf8.ValidString(value) {
		return fmt.Errorf("%s is not UTF-8", field)
	}

	return nil
}

func validateTopic(topic string) error {
	if topic == "" {
		return nil
	}

	if reason := wire.InvalidSubject(topic); reason != "" {
		return fmt.Errorf("the topic is not a valid subject: %s", reason)
	}
	if len(topic) > wire.MaxSubjectBytes {
		return fmt.Errorf("the topic is longer than %d bytes", wire.MaxSubjectBytes)
	}
	if wire.ReservedSubject(topic) {
		return errors.New("the topic is reserved by NATS")
	}

	return nil
}

func validateHeaders(headers map[string]string) error {
	for name, value := range headers {
		if !wire.ValidHeaderName(name) {
			return fmt.Errorf("header %.80q is not a valid name", name)
		}
		if wire.ReservedHeader(name) {
			return fmt.Errorf("header %.80q is reserved by NATS or the forwarder", name)
		}
		if !utf8.ValidString(value) {
			return fmt.Errorf("header %.80q is not UTF-8", name)
		}
	}

	return nil
}
