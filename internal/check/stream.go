package check

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// RecommendedReplicas is the smallest number of replicas that survives the loss of a server.
const RecommendedReplicas = 3

// hintNewStream is the fix for settings that cannot be changed on an existing stream.
const hintNewStream = "outbox-cdc setup --stream NAME --subject SUBJECT"

// Stream compares a stream with the wanted configuration and the subject template. If the stream
// does not exist, it reports the streams that would prevent its creation. The wanted subjects
// default to [DefaultSubjects].
func Stream(
	ctx context.Context, nats *jsadmin.Client, stream sink.StreamStatus, want jsadmin.StreamSpec, template string,
) (Findings, error) {
	if len(want.Subjects) == 0 {
		want.Subjects = DefaultSubjects(template)
	}

	if !stream.Exists {
		return overlappingStreams(ctx, nats, want)
	}

	var fs Findings
	fs.AddError(stream.Validate(template))

	// A failure already reports a stream that has none of the template's subjects.
	if fs.Fault() == nil && stream.Coverage(want.Subjects) != sink.CoverageFull {
		fs.warn(fault.CodeStreamDiffers, fault.SubjectsHint(stream, want.Subjects),
			"stream %s: subjects is %s, not %s: other events become dead letters",
			stream.Name, strings.Join(stream.Subjects, ","), strings.Join(want.Subjects, ","))
	}

	fs.compareStream(stream, want)

	return append(fs, StreamFeatures(stream)...), nil
}

// DefaultSubjects returns the subjects of a stream for a template. It returns none if the template
// begins with a placeholder, because no stream can have every subject.
func DefaultSubjects(template string) []string {
	return slices.DeleteFunc(sink.SubjectsFor(template), func(subject string) bool { return subject == ">" })
}

// NewStreamSubjects reports if a stream with these subjects would store no event of the template.
func NewStreamSubjects(subjects []string, template string) Findings {
	var fs Findings

	switch stream := (sink.StreamStatus{Subjects: subjects}); {
	case len(subjects) == 0:
		fs.fail(fault.CodeStreamSubjects, "add --stream-subjects with the subjects of the events, such as 'order.>'",
			"subject template %s begins with a placeholder, so it does not determine the stream's subjects", template)

	case stream.Coverage(sink.SubjectsFor(template)) == sink.CoverageNone:
		fs.fail(fault.CodeStreamSubjects, "add "+sink.SubjectsFor(template)[0]+" to --stream-subjects, or change --subject",
			"subject template %s matches none of the stream's subjects %s", template, strings.Join(subjects, ","))
	}

	return fs
}

// StreamFeatures warns if an existing stream is slower or less durable than it could be.
func StreamFeatures(stream sink.StreamStatus) Findings {
	var fs Findings
	fs.checkBatches(stream)
	fs.checkDurability(stream)

	return fs
}

func overlappingStreams(ctx context.Context, nats *jsadmin.Client, want jsadmin.StreamSpec) (Findings, error) {
	var fs Findings

	for _, subject := range want.Subjects {
		others, err := nats.StreamsCovering(ctx, subject)
		if err != nil {
			return nil, err
		}

		// A concurrent setup may have just created the wanted stream.
		others = slices.DeleteFunc(others, func(name string) bool { return name == want.Name })
		if len(others) > 0 {
			fs.fail(fault.CodeStreamOverlap, "outbox-cdc setup --stream "+others[0],
				"stream %s already has subject %s, and a subject can belong to only one stream", others[0], subject)
		}
	}

	return fs, nil
}

// compareStream warns about settings that setup would not have chosen. A zero value in want
// matches any setting.
func (fs *Findings) compareStream(stream sink.StreamStatus, want jsadmin.StreamSpec) {
	differs := func(fix, format string, args ...any) {
		fs.warn(fault.CodeStreamDiffers, fix, "stream %s: %s", stream.Name, fmt.Sprintf(format, args...))
	}

	if stream.Retention != "limits" {
		differs(hintNewStream, "retention is %s, not limits: events may be dropped unread or stored twice", stream.Retention)
	}

	if stream.Storage != "file" {
		differs(hintNewStream, "storage is %s, not file: a restart of NATS loses events", stream.Storage)
	}

	if want.Replicas != 0 && stream.Replicas != want.Replicas {
		differs(editStream(stream, "--replicas %d", want.Replicas),
			"num_replicas is %d, not %d", stream.Replicas, want.Replicas)
	}

	if want.MaxAge != 0 && stream.MaxAge != want.MaxAge {
		differs(editStream(stream, "--max-age %s", want.MaxAge),
			"max_age is %s, not %s", stream.MaxAge, want.MaxAge)
	}

	if want.MaxBytes != 0 && stream.MaxBytes != want.MaxBytes {
		differs(editStream(stream, "--max-bytes %s", natsSize(want.MaxBytes)),
			"max_bytes is %d, not %d", stream.MaxBytes, want.MaxBytes)
	}
}

func (fs *Findings) checkBatches(stream sink.StreamStatus) {
	fix := fault.BatchHint(stream)

	switch {
	case !stream.AllowBatched && !stream.AllowAtomic:
		fs.warn(fault.CodeStreamBatches, fix,
			"stream %s on nats-server %s allows no batches: events are published one at a time, which is slow",
			stream.Name, stream.ServerVersion)

	case fix != "":
		fs.warn(fault.CodeStreamBatches, fix,
			"stream %s has allow_batched %t and allow_atomic %t: publishing can be faster with both",
			stream.Name, stream.AllowBatched, stream.AllowAtomic)
	}
}

// checkDurability warns if the failure of one server can lose events or stop delivery.
func (fs *Findings) checkDurability(stream sink.StreamStatus) {
	if stream.AsyncPersist {
		// Such a stream can neither change its mode nor be replicated.
		fs.warn(fault.CodeStreamAsync, hintNewStream,
			"stream %s has persist_mode async: a crash of NATS loses acknowledged events", stream.Name)
		return
	}

	couldReplicate := stream.Clustered && stream.ServerVersion.SupportsReplicas()
	if couldReplicate && stream.Replicas == 1 {
		fs.warn(fault.CodeStreamReplicas, editStream(stream, "--replicas %d", RecommendedReplicas),
			"stream %s has a single replica on a cluster: delivery stops while server %s is down", stream.Name, stream.Leader)
	}
}

// editStream returns the command of the nats CLI that applies the formatted flags to a stream.
func editStream(stream sink.StreamStatus, format string, args ...any) string {
	return "nats stream edit " + stream.Name + " " + fmt.Sprintf(format, args...)
}

// natsSize formats a size for the nats CLI, which rejects a number that exceeds 32 bits. A size that
// needs a unit is rounded down to it.
func natsSize(bytes int64) string {
	for _, unit := range []string{"", "KiB", "MiB"} {
		if bytes <= math.MaxInt32 {
			return fmt.Sprint(bytes) + unit
		}

		bytes >>= 10
	}

	return fmt.Sprint(bytes) + "GiB"
}
