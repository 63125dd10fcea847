package sink

import (
	"bytes"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// appendJSONString writes s as a JSON string; s must be valid UTF-8.
func appendJSONString(b, s []byte) []byte {
	b = append(b, '"')
	start := 0
	for i, c := range s {
		if c >= ' ' && c != '"' && c != '\\' {
			continue
		}
		b = append(b, s[start:i]...)
		start = i + 1
		switch c {
		case '"', '\\':
			b = append(b, '\\', c)
		case '\n':
			b = append(b, '\\', 'n')
		case '\r':
			b = append(b, '\\', 'r')
		case '\t':
			b = append(b, '\\', 't')
		default:
			b = append(b, '\\', 'u', '0', '0', "0123456789abcdef"[c>>4], "0123456789abcdef"[c&15])
		}
	}
	b = append(b, s[start:]...)
	return append(b, '"')
}

// appendCloudEventsValue percent-encodes as the CloudEvents bindings say: blanks,
// double quotes, percent signs and everything outside of printable ASCII.
func appendCloudEventsValue(b, value []byte) []byte {
	for _, c := range value {
		if c <= ' ' || c == '"' || c == '%' || c >= 0x7f {
			b = wire.AppendPercent(b, c)
		} else {
			b = append(b, c)
		}
	}
	return b
}

// appendIDPart percent-encodes what is outside of the fixed alphabet of message ids.
func appendIDPart(b, value []byte) []byte {
	for _, c := range value {
		switch {
		case c >= 'A' && c <= 'Z', c >= 'a' && c <= 'z', c >= '0' && c <= '9', c == '.', c == '_', c == ':', c == '-':
			b = append(b, c)
		default:
			b = wire.AppendPercent(b, c)
		}
	}
	return b
}

// appendTime writes a timestamp or a date. A date is its midnight in UTC; one beyond the years
// that RFC 3339 has stays as PostgreSQL writes it.
func appendTime(b, text []byte) []byte {
	if len(text) == len(time.DateOnly) { // a failed parse costs more than all the rest of a message
		if _, err := time.Parse(time.DateOnly, string(text)); err == nil {
			return append(append(b, text...), "T00:00:00.000000Z"...)
		}
	}
	return appendTimestamp(b, text)
}

// appendTimestamp writes PostgreSQL's ISO text of a timestamp (zone UTC, as the
// replication connection pins it) as RFC 3339 in UTC with microseconds. Years
// beyond 9999 and before 1 get a sign, as ISO 8601 has it (1 BC is year 0);
// infinity stays the word it is. What is no timestamp is written as it is.
func appendTimestamp(b, text []byte) []byte {
	s := string(text)
	body, bc := strings.CutSuffix(s, " BC")
	body = strings.TrimSuffix(body, "+00")
	date, clock, ok := strings.Cut(body, " ")
	yearText, monthDay, ok2 := strings.Cut(date, "-")
	year, err := strconv.Atoi(yearText)
	if !ok || !ok2 || err != nil || len(clock) < len("00:00:00") || len(monthDay) != len("01-02") {
		return append(b, text...)
	}
	if bc {
		year = 1 - year
	}
	switch {
	case year < 0:
		b = append(b, '-')
		year = -year
	case year > 9999:
		b = append(b, '+')
	}
	digits := strconv.Itoa(year)
	b = append(b, "0000"[:max(0, 4-len(digits))]...)
	b = append(b, digits...)
	b = append(b, '-')
	b = append(b, monthDay...)
	b = append(b, 'T')
	b = append(b, clock[:8]...)
	fraction := strings.TrimPrefix(clock[8:], ".")
	b = append(b, '.')
	b = append(b, fraction...)
	b = append(b, "000000"[:max(0, 6-len(fraction))]...)
	return append(b, 'Z')
}

// TraceID returns the trace id of a W3C traceparent, or an empty one when it is none.
func TraceID(traceparent []byte) []byte {
	const versionLen, idLen = 3, 32
	if len(traceparent) < versionLen+idLen+1 || traceparent[2] != '-' || traceparent[versionLen+idLen] != '-' {
		return traceparent[:0]
	}
	id := traceparent[versionLen : versionLen+idLen]
	if len(bytes.TrimLeft(id, "0123456789abcdef")) > 0 || len(bytes.TrimLeft(id, "0")) == 0 { // W3C calls all zeros invalid
		return traceparent[:0]
	}
	return id
}

func validUTF8(values ...[]byte) bool {
	for _, v := range values {
		if !utf8.Valid(v) {
			return false
		}
	}
	return true
}
