package rules

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// RecommendedReplicas is the smallest number of replicas that survives the loss of a server.
const RecommendedReplicas = 3

// hintNewStream is the fix for settings that cannot be changed on an existing stream.
const hintNewStream = "set up the outbox with another --stream and --subject"

// orKeepStream ends the fix for a stream that a forwarder can use, but that is not what setup was asked for.
const orKeepStream = " # or keep the stream as it is, and give setup --no-stream"

// Stream compares a stream with the wanted configuration and the subject template. If the stream
// does not exist, it reports the streams that would prevent its creation. The wanted subjects
// default to [DefaultSubjects].
func Stream(
	ctx context.Context, nats *stream.Client, status sink.StreamStatus, want stream.StreamSpec, outbox definition.Outbox,
) (Findings, error) {
	template := outbox.Subject
	if len(want.Subjects) == 0 {
		want.Subjects = DefaultSubjects(template)
	}

	if !status.Exists {
		fs, err := overlappingStreams(ctx, nats, want, outbox)
		fs.Missing(fault.CodeStreamMissing, outbox.Command("setup"), "stream %s does not exist", status.Name)

		return fs, err
	}

	var fs Findings
	fs.AddError(status.Validate(template))

	// A failure already reports a stream that has none of the template's subjects.
	if fs.Fault() == nil && !status.CoversAll(want.Subjects...) {
		fs.Block(Setup, fault.CodeStreamDiffers, status.AddSubjectsCommand(want.Subjects)+orKeepStream,
			"stream %s: subjects is %s, not %s: other events become dead letters",
			status.Name, strings.Join(status.Subjects, ","), strings.Join(want.Subjects, ","))
	}

	fs.compareStream(status, want)

	return append(fs, StreamFeatures(status)...), nil
}

// DefaultSubjects returns the subjects of a stream for a template. It returns none if the template
// begins with a placeholder, because no stream can have every subject.
func DefaultSubjects(template string) []string {
	return slices.DeleteFunc(sink.SubjectsFor(template), func(subject string) bool { return subject == ">" })
}

// NewStreamSubjects reports if a stream with these subjects would store no event of the template.
func NewStreamSubjects(subjects []string, template string) Findings {
	var fs Findings

	switch status := (sink.StreamStatus{Subjects: subjects}); {
	case len(subjects) == 0:
		fs.Fail(fault.CodeStreamSubjects, "add --stream-subjects with the subjects of the events, such as 'order.>'",
			"subject template %s begins with a placeholder, so it does not determine the stream's subjects", template)

	case !status.CoversSome(template):
		fs.Fail(fault.CodeStreamSubjects, "add "+sink.SubjectsFor(template)[0]+" to --stream-subjects, or change --subject",
			"subject template %s matches none of the stream's subjects %s", template, strings.Join(subjects, ","))
	}

	return fs
}

// StreamFeatures warns if an existing stream is slower or less durable than it could be.
func StreamFeatures(status sink.StreamStatus) Findings {
	var fs Findings
	fs.checkBatches(status)
	fs.checkDurability(status)

	return fs
}

func overlappingStreams(ctx context.Context, nats *stream.Client, want stream.StreamSpec, outbox definition.Outbox) (Findings, error) {
	var fs Findings

	for _, subject := range want.Subjects {
		others, err := nats.StreamsCovering(ctx, subject)
		if err != nil {
			return nil, err
		}

		// A concurrent setup may have just created the wanted stream.
		others = slices.DeleteFunc(others, func(name string) bool { return name == want.Name })
		if len(others) > 0 {
			fs.Fail(fault.CodeStreamOverlap, ownSubjectHint(outbox),
				"stream %s already has subject %s, and a subject can belong to only one stream", others[0], subject)
		}
	}

	return fs, nil
}

func ownSubjectHint(outbox definition.Outbox) string {
	if subject := OwnSubject(outbox); subject != "" {
		return outbox.FixCommand(definition.SettingSubject, subject)
	}

	return "give the outbox a --subject that no other stream has"
}

// OwnSubject returns a template that is named after the stream of a proposed outbox, or "" if there is no
// such alternative. Joining the stream that has the present subjects would work too, but would weaken the
// guarantees of the outbox that is there.
func OwnSubject(outbox definition.Outbox) string {
	prefix := strings.ToLower(outbox.Stream)
	first, rest, _ := strings.Cut(outbox.Subject, ".")

	switch {
	case outbox.Phase != definition.Proposed, first == prefix:
		return ""
	case rest == "", strings.Contains(first, "{"):
		rest = outbox.Subject
	}

	return prefix + "." + rest
}

// compareStream reports settings that setup would not have chosen. A zero value in want
// matches any setting.
func (fs *Findings) compareStream(status sink.StreamStatus, want stream.StreamSpec) {
	differs := func(fix, format string, args ...any) {
		fs.Block(Setup, fault.CodeStreamDiffers, fix+orKeepStream, "stream %s: %s", status.Name, fmt.Sprintf(format, args...))
	}

	if status.Retention != "limits" {
		differs(hintNewStream, "retention is %s, not limits: events may be dropped unread or stored twice", status.Retention)
	}

	if status.Storage != "file" {
		differs(hintNewStream, "storage is %s, not file: a restart of NATS loses events", status.Storage)
	}

	if want.Replicas != 0 && status.Replicas != want.Replicas {
		differs(EditStream(status, "--replicas %d", want.Replicas),
			"num_replicas is %d, not %d", status.Replicas, want.Replicas)
	}

	if want.MaxAge != 0 && status.MaxAge != want.MaxAge {
		differs(EditStream(status, "--max-age %s", want.MaxAge),
			"max_age is %s, not %s", status.MaxAge, want.MaxAge)
	}

	if want.MaxBytes != 0 && status.MaxBytes != want.MaxBytes {
		differs(EditStream(status, "--max-bytes %s", NATSSize(want.MaxBytes)),
			"max_bytes is %d, not %d", status.MaxBytes, want.MaxBytes)
	}
}

func (fs *Findings) checkBatches(status sink.StreamStatus) {
	fix := status.BatchHint()

	switch {
	case !status.AllowBatched && !status.AllowAtomic:
		fs.Warn(fault.CodeStreamBatches, fix,
			"stream %s on nats-server %s allows no batches: events are published one at a time, which is slow",
			status.Name, status.ServerVersion)

	case fix != "":
		fs.Warn(fault.CodeStreamBatches, fix,
			"stream %s has allow_batched %t and allow_atomic %t: publishing can be faster with both",
			status.Name, status.AllowBatched, status.AllowAtomic)
	}
}

// checkDurability warns if the failure of one server can lose events or stop delivery.
func (fs *Findings) checkDurability(status sink.StreamStatus) {
	if status.AsyncPersist {
		// Such a stream can neither change its mode nor be replicated.
		fs.Warn(fault.CodeStreamAsync, hintNewStream,
			"stream %s has persist_mode async: a crash of NATS loses acknowledged events", status.Name)
		return
	}

	couldReplicate := status.Clustered && status.ServerVersion.SupportsReplicas()
	if couldReplicate && status.Replicas == 1 {
		fs.Warn(fault.CodeStreamReplicas, EditStream(status, "--replicas %d", RecommendedReplicas),
			"stream %s has a single replica on a cluster: delivery stops while server %s is down", status.Name, status.Leader)
	}
}

// EditStream returns the command of the nats CLI that applies the formatted flags to a stream.
func EditStream(status sink.StreamStatus, format string, args ...any) string {
	return "nats stream edit " + status.Name + " " + fmt.Sprintf(format, args...)
}

// NATSSize formats a size for the nats CLI, which rejects a number that exceeds 32 bits. A size that
// needs a unit is rounded down to it.
func NATSSize(bytes int64) string {
	for _, unit := range []string{"", "KiB", "MiB"} {
		if bytes <= math.MaxInt32 {
			return fmt.Sprint(bytes) + unit
		}

		bytes >>= 10
	}

	return fmt.Sprint(bytes) + "GiB"
}
