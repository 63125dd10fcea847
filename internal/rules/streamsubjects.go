package rules

import (
	"context"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// DefaultSubjects returns the subjects that a new stream needs in order to store every event of a subject
// template, such as outbox.{event_type}. It returns none if the template begins with a placeholder,
// because no stream can have every subject.
func DefaultSubjects(template string) []string {
	return slices.DeleteFunc(sink.SubjectsFor(template), func(subject string) bool { return subject == ">" })
}

// NewStreamSubjects reports if a stream with these subjects would store no event of the template.
func NewStreamSubjects(subjects []string, template string) Findings {
	var fs Findings

	switch info := (sink.StreamStatus{Subjects: subjects}); {
	case len(subjects) == 0:
		fs.Fail(fault.CodeStreamSubjects, "add --stream-subjects with the subjects of the events, such as 'order.>'",
			"subject template %s begins with a placeholder, so it does not determine the stream's subjects", template)

	case !info.CoversSome(template):
		fs.Fail(fault.CodeStreamSubjects, "add "+sink.SubjectsFor(template)[0]+" to --stream-subjects, or change --subject",
			"subject template %s matches none of the stream's subjects %s", template, strings.Join(subjects, ","))
	}

	return fs
}

// overlappingStreams reports each wanted subject that belongs to another stream. JetStream would refuse
// to create the wanted stream.
func overlappingStreams(ctx context.Context, nats *stream.Client, want stream.Spec, outbox definition.Outbox) (Findings, error) {
	var fs Findings

	for _, subject := range want.Subjects {
		others, err := nats.StreamsCovering(ctx, subject)
		if err != nil {
			return nil, err
		}

		// A concurrent setup may have just created the wanted stream.
		others = slices.DeleteFunc(others, func(name string) bool { return name == want.Name })
		if len(others) > 0 {
			fs.Fail(fault.CodeStreamOverlap, overlapHint(outbox, want.Subjects, others[0]),
				"stream %s already has subject %s, and a subject can belong to only one stream", others[0], subject)
		}
	}

	return fs, nil
}

// overlapHint returns the fix for subjects that belong to another stream. If the user has chosen the
// subjects but no stream, consumers probably rely on those subjects, so the fix is to use the other
// stream. Otherwise it is to choose other subjects.
func overlapHint(outbox definition.Outbox, subjects []string, other string) string {
	hasChosenSubjects := !outbox.HasDefaultSubject() || !slices.Equal(subjects, DefaultSubjects(outbox.Subject))

	switch {
	case outbox.Lifecycle != definition.Proposed:
		return OwnSubjectHint(outbox)
	case hasChosenSubjects && outbox.HasDefaultStream():
		return outbox.FixCommand(definition.SettingStream, other) + " # or, for a stream of its own, with another --subject"
	default:
		return OwnSubjectHint(outbox) + " # or, to serve the consumers of that stream, use --stream " + other + " and their --subject"
	}
}

// OwnSubjectHint tells the user to choose subjects that no other stream has. For an outbox that is not set
// up yet, it suggests a template that begins with the name of the outbox's stream: for BILLING,
// outbox.{event_type} becomes billing.{event_type}.
//
// Joining the other stream would work too, but would weaken the guarantees of the outbox that is there.
func OwnSubjectHint(outbox definition.Outbox) string {
	prefix := strings.ToLower(outbox.Stream)
	first, rest, _ := strings.Cut(outbox.Subject, ".")

	switch {
	case outbox.Lifecycle != definition.Proposed:
		return outbox.FixCommand(definition.SettingSubject, "TEMPLATE") + " # with subjects that no other stream has"
	case first == prefix:
		return "give the outbox a --subject that no other stream has"
	case rest == "", strings.Contains(first, "{"):
		rest = outbox.Subject
	}

	return outbox.FixCommand(definition.SettingSubject, prefix+"."+rest)
}
