package wire

import (
	"strings"
	"unicode/utf8"
)

// SubjectBytesMax keeps a subject well below the server's limit for a protocol line.
const SubjectBytesMax = 1024

// InvalidSubject says why a subject cannot be published to, or "". Length and
// reservation are asked for apart.
func InvalidSubject(subject string) string {
	if subject == "" {
		return "it is empty"
	}
	tokenStart := 0
	for i := range len(subject) + 1 {
		if i == len(subject) || subject[i] == '.' {
			if i == tokenStart {
				return "it has an empty token"
			}
			tokenStart = i + 1
			continue
		}
		switch c := subject[i]; {
		case c <= ' ' || c == 0x7f:
			return "it holds a blank or a control character"
		case c == '*' || c == '>':
			return "it holds a wildcard"
		}
	}
	if !utf8.ValidString(subject) {
		return "it is not valid UTF-8"
	}
	return ""
}

// ReservedSubject reports whether a subject could reach the server's own API or
// somebody's inbox; a row must never do that.
func ReservedSubject(subject string) bool {
	return strings.HasPrefix(subject, "$") || strings.HasPrefix(subject, "_INBOX")
}
