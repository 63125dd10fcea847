package wire

// This file decides which subjects and header names a producer may use. Module outbox must not depend on the
// forwarder's module, so the file exists in internal/wire of both. A test keeps the two copies identical.

import (
	"slices"
	"strings"
	"unicode/utf8"
)

// MaxSubjectBytes keeps a subject well below the server's limit on a protocol line.
const MaxSubjectBytes = 1024

// InvalidSubject returns what is wrong with the syntax of a subject to publish to, or "" if it is
// valid. See also [MaxSubjectBytes] and [ReservedSubject].
func InvalidSubject(subject string) string {
	if subject == "" {
		return "it is empty"
	}

	for i := range len(subject) {
		switch c := subject[i]; {
		case c == '.':
			isAtEdge := i == 0 || i == len(subject)-1
			if isAtEdge || subject[i-1] == '.' {
				return "it has an empty token"
			}
		case c == ' ' || isASCIIControl(c):
			return "it contains a space or a control character"
		case c == '*' || c == '>':
			return "it contains a wildcard"
		}
	}

	if !utf8.ValidString(subject) {
		return "it is not valid UTF-8"
	}

	return ""
}

// ReservedSubject reports whether a subject could reach the server's API or a client's inbox.
func ReservedSubject(subject string) bool {
	return strings.HasPrefix(subject, "$") || strings.HasPrefix(subject, "_INBOX")
}

// Headers that identify an event. NATS header names are case-sensitive.
const (
	HeaderMsgID       = "Nats-Msg-Id"
	HeaderPosition    = "Outbox-Position"
	HeaderSource      = "Outbox-Source"
	HeaderStream      = "Outbox-Stream"
	HeaderEventID     = "Outbox-Event-Id"
	HeaderRepublished = "Outbox-Republished"
)

// HeaderFormat names the format of a message. In an envelope, the body has the attributes of the event.
const HeaderFormat = "Outbox-Format"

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

// Headers under which clients expose the status line of a server's control message. They mistake
// any empty message with such a header for a control message.
const (
	HeaderStatus      = "Status"
	HeaderDescription = "Description"
)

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
