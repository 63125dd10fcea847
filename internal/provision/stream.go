package provision

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// defaultReplicas is the smallest number of replicas that survives the loss of a server.
const defaultReplicas = 3

// planStream compares the stream with what it should be.
func (p *Plan) planStream(ctx context.Context) error {
	have, err := p.nats.StreamStatus(ctx, p.opts.StreamSpec.Name)
	if err != nil {
		return err
	}
	if !have.Exists {
		return p.planNewStream(ctx)
	}

	p.Actions = append(p.Actions, Action{Part: PartStream, Name: have.Name, Result: ResultExists})
	p.Findings.AddError(have.Validate(p.opts.Subject))
	p.Findings.compareStream(p.opts.StreamSpec, have)
	p.Findings.adviseBatches(have)
	p.Findings.adviseDurability(have)
	return nil
}

// planNewStream plans a stream with every feature that the server offers.
func (p *Plan) planNewStream(ctx context.Context) error {
	version := p.nats.JetStreamVersion(ctx)

	spec := p.opts.StreamSpec
	spec.AllowBatched = version.SupportsFastBatches()
	spec.AllowAtomic = version.SupportsAtomicBatches()

	mayReplicate := version.SupportsReplicas() && p.nats.MayBeClustered()
	if spec.Replicas == 0 && mayReplicate {
		spec.Replicas = defaultReplicas
	}
	p.Findings.AddError(version.CheckReplicas(spec.Name, spec.Replicas))

	config, err := spec.JSON()
	if err != nil {
		return err
	}

	index := len(p.Actions)
	p.Actions = append(p.Actions, Action{
		Part: PartStream, Name: spec.Name, Result: ResultMissing, Stream: config,
		create: func(ctx context.Context) error { return p.createStream(ctx, spec, &p.Actions[index]) },
	})

	for _, subject := range spec.Subjects {
		others, err := p.nats.StreamsCovering(ctx, subject)
		if err != nil {
			return err
		}
		others = slices.DeleteFunc(others, func(name string) bool { return name == spec.Name }) // just created
		if len(others) > 0 {
			p.Findings.fail("stream-overlap", "outbox-cdc setup --stream "+others[0],
				"stream %s has subject %s already, and a subject can be in one stream only", others[0], subject)
		}
	}
	return nil
}

// createStream creates the stream and records its final configuration in action. Whether cluster
// and account allow the default number of replicas is left to the server to decide.
func (p *Plan) createStream(ctx context.Context, spec jsadmin.StreamSpec, action *Action) error {
	err := p.nats.CreateStream(ctx, spec)

	usesDefaultReplicas := spec.Replicas != p.opts.StreamSpec.Replicas
	if usesDefaultReplicas && jsadmin.IsRejection(err) {
		spec.Replicas = 1
		err = p.nats.CreateStream(ctx, spec)
	}
	if err != nil {
		return err
	}

	created, err := p.nats.StreamStatus(ctx, spec.Name)
	if err != nil {
		return err
	}
	if created.Exists {
		p.Findings.adviseBatches(created)
		p.Findings.adviseDurability(created)
	}

	action.Stream, err = spec.JSON()
	return err
}

// adviseBatches warns if publishing is slower than it could be.
func (fs *Findings) adviseBatches(stream sink.StreamStatus) {
	hint := fault.BatchHint(stream)

	switch {
	case !stream.AllowBatched && !stream.AllowAtomic:
		fs.warn("stream-batches", hint, "stream %s on nats-server %s allows no batches: events are published one at a time, which is slow",
			stream.Name, stream.ServerVersion)
	case hint != "":
		fs.warn("stream-batches", hint, "stream %s has allow_batched %t and allow_atomic %t: publishing can be faster with both",
			stream.Name, stream.AllowBatched, stream.AllowAtomic)
	}
}

// adviseDurability warns if the failure of one server can lose acknowledged events.
func (fs *Findings) adviseDurability(stream sink.StreamStatus) {
	if stream.AsyncPersist {
		// Such a stream can neither change its mode nor be replicated.
		fs.warn("stream-async", anotherStreamHint, "stream %s has persist_mode async: a crash of NATS loses acknowledged events", stream.Name)
		return
	}

	couldReplicate := stream.Clustered && stream.ServerVersion.SupportsReplicas()
	if couldReplicate && stream.Replicas == 1 {
		fs.warn("stream-replicas", fmt.Sprintf("nats stream edit %s --replicas %d", stream.Name, defaultReplicas),
			"stream %s has a single replica on a cluster: delivery stops while server %s is down", stream.Name, stream.Leader)
	}
}

const anotherStreamHint = "outbox-cdc setup --stream NAME --subject SUBJECT"

// codeDiffers marks a stream that takes events, but is not what setup would make. Only setup fails on it.
const codeDiffers = "stream-differs"

// compareStream finds the settings that differ. What the spec leaves at 0 may be anything.
func (fs *Findings) compareStream(spec jsadmin.StreamSpec, have sink.StreamStatus) {
	edit, another := "nats stream edit "+spec.Name, anotherStreamHint
	differs := func(is bool, fix, format string, args ...any) {
		if is {
			fs.warn(codeDiffers, fix, "stream %s: %s", spec.Name, fmt.Sprintf(format, args...))
		}
	}
	subjects := strings.Join(spec.Subjects, ",")
	differs(have.Coverage(spec.Subjects) == sink.CoveragePartial, edit+" --subjects '"+subjects+"'",
		"subjects is %s, not %s: other events become dead letters", strings.Join(have.Subjects, ","), subjects)
	differs(have.Retention != "limits", another, "retention is %s, not limits: events may be dropped unread or stored twice", have.Retention)
	differs(have.Storage != "file", another, "storage is %s, not file: a restart of NATS loses events", have.Storage)
	differs(spec.Replicas != 0 && have.Replicas != spec.Replicas, fmt.Sprint(edit, " --replicas ", spec.Replicas),
		"num_replicas is %d, not %d", have.Replicas, spec.Replicas)
	differs(spec.MaxAge != 0 && have.MaxAge != spec.MaxAge, fmt.Sprint(edit, " --max-age ", spec.MaxAge),
		"max_age is %s, not %s", have.MaxAge, spec.MaxAge)
	differs(spec.MaxBytes != 0 && have.MaxBytes != spec.MaxBytes, fmt.Sprint(edit, " --max-bytes ", spec.MaxBytes),
		"max_bytes is %d, not %d", have.MaxBytes, spec.MaxBytes)
}
