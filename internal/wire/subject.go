package wire

import "strings"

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
