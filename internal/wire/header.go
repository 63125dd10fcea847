package wire

import "bytes"

// FormatEnvelope is the value of [HeaderFormat] for the default format.
const FormatEnvelope = "envelope"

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

// MaxHeaderBytes is JetStream's limit on the total size of a message's headers.
const MaxHeaderBytes = 65535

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
