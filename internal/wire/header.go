package wire

import "strings"

// HeaderBytesMax is the most that JetStream stores of a message's headers.
const HeaderBytesMax = 65535

// ownHeaders are the names that the forwarder or the server sets, in lower case, but for
// traceparent, which a row may give in either place.
var ownHeaders = map[string]bool{
	"outbox-position": true, "outbox-source": true, "outbox-event-id": true, "outbox-republished": true,
	"outbox-event-type": true, "outbox-event-version": true, "outbox-aggregate-type": true, "outbox-aggregate-id": true,
	"outbox-aggregate-version": true, "outbox-occurred-at": true, "outbox-payload-null": true,

	// Clients read the status line of a message of the server under these names, and take
	// a message with an empty body that has one for such a message.
	"status": true, "description": true,
}

// ReservedHeader reports whether the name of a header is not a row's to set.
func ReservedHeader(name string) bool {
	lower := strings.ToLower(name)
	return strings.HasPrefix(lower, "nats-") || strings.HasPrefix(lower, "kv-") || ownHeaders[lower]
}

// headerDelimiters are the printable ASCII characters that nats.go rejects in a header name.
const headerDelimiters = `"(),/:;<=>?@[\]{}`

// ValidHeaderName reports whether nats.go, which is stricter than the server, accepts a header name.
func ValidHeaderName(name string) bool {
	if name == "" || strings.ContainsAny(name, headerDelimiters) {
		return false
	}
	for i := range len(name) {
		if c := name[i]; c <= ' ' || c >= 0x7f {
			return false
		}
	}
	return true
}

// AppendHeaderValue writes a value such that nothing in it can end the header
// line, and nothing of it is lost to the trimming of clients: control characters
// and blanks at the ends are percent-encoded.
func AppendHeaderValue[T string | []byte](b []byte, value T) []byte {
	if isPlain(value) { // as nearly all are
		return append(b, value...)
	}
	for i := range len(value) {
		c := value[i]
		atEnd := i == 0 || i == len(value)-1
		second := i > 0 && value[i-1] == 0xc2 && c < 0xa0 // of a C1 control character in UTF-8
		first := c == 0xc2 && i+1 < len(value) && value[i+1] < 0xa0
		if c < ' ' || c == 0x7f || (c == ' ' && atEnd) || first || second {
			b = AppendPercent(b, c)
		} else {
			b = append(b, c)
		}
	}
	return b
}

// isPlain reports whether a value is printable ASCII without a blank at an end.
func isPlain[T string | []byte](value T) bool {
	for i := range len(value) {
		if c := value[i]; c < ' ' || c >= 0x7f {
			return false
		}
	}
	return len(value) == 0 || value[0] != ' ' && value[len(value)-1] != ' '
}

const upperHex = "0123456789ABCDEF"

// AppendPercent writes a byte percent-encoded.
func AppendPercent(b []byte, c byte) []byte {
	return append(b, '%', upperHex[c>>4], upperHex[c&15])
}
