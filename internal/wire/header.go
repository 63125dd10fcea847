package wire

import (
	"bytes"
	"slices"
	"strings"
)

// Headers that identify an event. NATS header names are case-sensitive.
const (
	HeaderMsgID       = "Nats-Msg-Id"
	HeaderPosition    = "Outbox-Position"
	HeaderSource      = "Outbox-Source"
	HeaderStream      = "Outbox-Stream"
	HeaderEventID     = "Outbox-Event-Id"
	HeaderRepublished = "Outbox-Republished"
)

// HeaderFormat names the format of a message. With [FormatEnvelope], the body has the attributes of the event.
const HeaderFormat = "Outbox-Format"

// FormatEnvelope is the value of [HeaderFormat] for the default format.
const FormatEnvelope = "envelope"

// Headers that carry an event's attributes in the formats without an envelope.
const (
	HeaderEventType        = "Outbox-Event-Type"
	HeaderEventVersion     = "Outbox-Event-Version"
	HeaderAggregateType    = "Outbox-Aggregate-Type"
	HeaderAggregateID      = "Outbox-Aggregate-Id"
	HeaderAggregateVersion = "Outbox-Aggregate-Version"
	HeaderOccurredAt       = "Outbox-Occurred-At"
	HeaderPayloadNull      = "Outbox-Payload-Null"
)

// Standard headers, which a row's headers column may also set.
const (
	HeaderTraceparent = "traceparent"
	HeaderContentType = "Content-Type"
)

// Attributes of CloudEvents in binary mode.
const (
	HeaderCESpecVersion = "ce-specversion"
	HeaderCEID          = "ce-id"
	HeaderCESource      = "ce-source"
	HeaderCEType        = "ce-type"
	HeaderCESubject     = "ce-subject"
	HeaderCETime        = "ce-time"
	HeaderCEContentType = "ce-datacontenttype"
	HeaderCETraceparent = "ce-traceparent"
	HeaderCETracestate  = "ce-tracestate"
)

// Headers under which clients expose the status line of a server's control message. They mistake
// any empty message with such a header for a control message.
const (
	HeaderStatus      = "Status"
	HeaderDescription = "Description"
)

// MaxHeaderBytes is JetStream's limit on the total size of a message's headers.
const MaxHeaderBytes = 65535

var reservedHeaders = []string{
	HeaderPosition,
	HeaderSource,
	HeaderStream,
	HeaderFormat,
	HeaderEventID,
	HeaderRepublished,
	HeaderEventType,
	HeaderEventVersion,
	HeaderAggregateType,
	HeaderAggregateID,
	HeaderAggregateVersion,
	HeaderOccurredAt,
	HeaderPayloadNull,
	HeaderStatus,
	HeaderDescription,
}

// ReservedHeader reports whether only the forwarder or the server may set a header. It ignores case.
func ReservedHeader(name string) bool {
	name = strings.ToLower(name)
	if strings.HasPrefix(name, "nats-") || strings.HasPrefix(name, "kv-") {
		return true
	}

	return slices.ContainsFunc(reservedHeaders, func(reserved string) bool {
		return len(name) == len(reserved) && strings.EqualFold(name, reserved)
	})
}

// headerDelimiters are the printable ASCII characters that nats.go rejects in a header name.
const headerDelimiters = `"(),/:;<=>?@[\]{}`

// ValidHeaderName reports whether nats.go, which is stricter than the server, accepts a header name.
func ValidHeaderName(name string) bool {
	return name != "" && isPrintableASCII(name) && !strings.ContainsAny(name, headerDelimiters+" ")
}

// AppendHeaderValue appends a header value to b. It percent-encodes control characters, which could
// terminate the line, and a space at either end, which clients would trim.
func AppendHeaderValue[T string | []byte](b []byte, value T) []byte {
	if len(value) == 0 {
		return b
	}

	last := len(value) - 1
	isPadded := value[0] == ' ' || value[last] == ' '
	if !isPadded && isPrintableASCII(value) {
		return append(b, value...)
	}

	for i := range len(value) {
		c := value[i]
		isPadding := c == ' ' && (i == 0 || i == last)
		isControl := isASCIIControl(c) || startsC1Control(value, i) || startsC1Control(value, i-1)

		if isPadding || isControl {
			b = AppendPercent(b, c)
		} else {
			b = append(b, c)
		}
	}

	return b
}

// AppendPercent appends the percent-encoding of c to b.
func AppendPercent(b []byte, c byte) []byte {
	const hexDigits = "0123456789ABCDEF"

	return append(b, '%', hexDigits[c>>4], hexDigits[c&0xf])
}

func isPrintableASCII[T string | []byte](value T) bool {
	for i := range len(value) {
		if c := value[i]; c < ' ' || c > '~' {
			return false
		}
	}

	return true
}

func isASCIIControl(c byte) bool {
	return c < ' ' || c == 0x7f
}

// startsC1Control reports whether the two bytes at index i encode one of U+0080 to U+009F.
func startsC1Control[T string | []byte](value T, i int) bool {
	if i < 0 || i+1 >= len(value) {
		return false
	}

	return value[i] == 0xc2 && value[i+1] < 0xa0
}

// IsEmptyHeaders reports whether the value of a headers column means that there are none: it is blank, or JSON's null,
// empty string or empty array. PHP encodes an empty map as an array.
func IsEmptyHeaders(column []byte) bool {
	column = bytes.TrimSpace(column)

	if elements, isArray := bytes.CutPrefix(column, []byte("[")); isArray {
		return string(bytes.TrimSpace(elements)) == "]"
	}

	return len(column) == 0 || string(column) == "null" || string(column) == `""`
}
