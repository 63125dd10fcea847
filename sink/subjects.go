package sink

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// A stream stores only the messages that match one of its subjects, such as "outbox.>". This file
// derives those subjects from a template, parses those that an operator gives, and tests whether an
// existing stream has the right ones.

// SubjectsFor returns filters that match every subject that a template can produce. Values may
// contain dots, so everything from the first placeholder on is open: "outbox.{event_type}" yields
// "outbox.>".
func SubjectsFor(template string) []string {
	prefix, _, hasPlaceholder := strings.Cut(template, "{")
	if !hasPlaceholder {
		return []string{template}
	}

	completeTokens := prefix[:strings.LastIndexByte(prefix, '.')+1]

	return []string{completeTokens + ">"}
}

// streamSubjectPattern matches a literal token, then any literal or "*" tokens, then an optional ">".
var streamSubjectPattern = regexp.MustCompile(`^[^\s.*>]+(\.([^\s.*>]+|\*))*(\.>)?$`)

// ParseSubjects parses a comma-separated list of subjects for a stream. They may contain wildcards,
// but must not overlap or begin with a wildcard, which would capture the JetStream API.
func ParseSubjects(text string) ([]string, error) {
	var subjects []string

	for subject := range strings.SplitSeq(text, ",") {
		subject = strings.TrimSpace(subject)

		if !streamSubjectPattern.MatchString(subject) || wire.ReservedSubject(subject) {
			return nil, fmt.Errorf("%q is not a subject that begins with a literal token, such as order.>", subject)
		}

		for _, earlier := range subjects {
			if wire.SubjectsOverlap(earlier, subject) {
				return nil, fmt.Errorf("subjects %q and %q overlap", earlier, subject)
			}
		}

		subjects = append(subjects, subject)
	}

	return subjects, nil
}

// CoversAll reports whether the stream stores every subject that matches one of the filters, such as
// those of [SubjectsFor].
func (s StreamStatus) CoversAll(filters ...string) bool {
	return !slices.ContainsFunc(filters, func(filter string) bool { return !s.covers(filter) })
}

// CoversSome reports whether the stream stores any of the subjects that a template can produce.
func (s StreamStatus) CoversSome(template string) bool {
	return slices.ContainsFunc(SubjectsFor(template), s.overlaps)
}

func (s StreamStatus) covers(subject string) bool {
	return slices.ContainsFunc(s.Subjects, func(own string) bool { return wire.SubjectMatches(own, subject) })
}

func (s StreamStatus) overlaps(filter string) bool {
	return slices.ContainsFunc(s.Subjects, func(own string) bool { return wire.SubjectsOverlap(own, filter) })
}
