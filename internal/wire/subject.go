package wire

import (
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

// nats-server exports equivalents of the next two functions, but importing it would add the whole
// server to every program that uses this module's libraries. The tests compare the two.

// SubjectMatches reports whether a filter matches a subject. If the subject has wildcards, the
// filter has to match everything that the subject does.
func SubjectMatches(filter, subject string) bool {
	for filter != ">" {
		filterToken, filterRest, filterContinues := strings.Cut(filter, ".")
		subjectToken, subjectRest, subjectContinues := strings.Cut(subject, ".")

		tokenMatches := filterToken == "*" || filterToken == subjectToken
		if !tokenMatches || subjectToken == ">" {
			return false
		}
		if !filterContinues || !subjectContinues {
			return filterContinues == subjectContinues
		}

		filter = filterRest
		subject = subjectRest
	}

	return subject != ""
}

// SubjectsOverlap reports whether any subject matches both filters.
func SubjectsOverlap(a, b string) bool {
	aTokens := strings.Split(a, ".")
	bTokens := strings.Split(b, ".")

	for i := range min(len(aTokens), len(bTokens)) {
		if aTokens[i] == ">" || bTokens[i] == ">" {
			return true
		}

		isWildcard := aTokens[i] == "*" || bTokens[i] == "*"
		if !isWildcard && aTokens[i] != bTokens[i] {
			return false
		}
	}

	return len(aTokens) == len(bTokens)
}
