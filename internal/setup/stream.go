package setup

import (
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// planStream returns the action for the stream, and adds the findings about it to the plan.
func (p *Plan) planStream(ctx context.Context, outbox config.Outbox) (*Action, error) {
	stream, err := p.nats.StreamStatus(ctx, p.opts.StreamSpec.Name)
	if err != nil {
		return nil, err
	}

	// The definition does not include the subjects that the first setup was given.
	want := p.opts.StreamSpec
	if p.opts.Phase != config.Proposed && len(want.Subjects) == 0 {
		want.Subjects = stream.Subjects
	}

	findings, err := preflight.Stream(ctx, p.nats, stream, want, outbox)
	if err != nil {
		return nil, err
	}

	// A forwarder can run with such a stream, but it is not the one that setup was asked for.
	for _, finding := range findings {
		if finding.Code == fault.CodeStreamDiffers {
			finding.Level = preflight.LevelFail
			finding.Fix += " # or keep the stream as it is with --no-stream"
		}

		p.Findings = append(p.Findings, finding)
	}

	if stream.Exists {
		p.subjects = stream.Subjects
		p.warnAboutSharing(stream)
		return existing(PartStream, stream.Name), nil
	}

	p.createsStream = true
	p.subjects = p.opts.streamSubjects()
	p.Findings = append(p.Findings, preflight.NewStreamSubjects(p.subjects, p.opts.Subject)...)

	return p.planNewStream(ctx)
}

// warnAboutSharing tells the owner of a new outbox that its stream already has a publisher.
func (p *Plan) warnAboutSharing(stream sink.StreamStatus) {
	hasOtherOutbox := slices.ContainsFunc(p.others, func(other config.Outbox) bool { return other.Stream == stream.Name })
	if p.opts.Phase != config.Proposed || (stream.LastSequence == 0 && !hasOtherOutbox) {
		return
	}

	p.Findings = append(p.Findings, preflight.Finding{
		Level: preflight.LevelWarn,
		Code:  fault.CodeStreamShared,
		Message: fmt.Sprintf("stream %s has or had another publisher: each outbox in it needs rows and a --source of its own, "+
			"and only the duplicate window keeps a late duplicate out of a shared stream", stream.Name),
		Fix: "prefer a --stream and a --subject of its own for each outbox",
	})
}

// streamSubjects returns the subjects of a new stream, or none if the options do not determine them.
func (o Options) streamSubjects() []string {
	if len(o.StreamSpec.Subjects) > 0 {
		return o.StreamSpec.Subjects
	}

	return preflight.DefaultSubjects(o.Subject)
}

// planNewStream plans a stream with every feature that the server offers.
func (p *Plan) planNewStream(ctx context.Context) (*Action, error) {
	version := p.nats.JetStreamVersion(ctx)

	spec := p.opts.StreamSpec
	spec.Subjects = p.subjects
	spec.AllowBatched = version.SupportsFastBatches()
	spec.AllowAtomic = version.SupportsAtomicBatches()

	mayReplicate := version.SupportsReplicas() && p.nats.MayBeClustered()
	if spec.Replicas == 0 && mayReplicate {
		spec.Replicas = preflight.RecommendedReplicas
	}
	p.Findings.AddError(version.CheckReplicas(spec.Name, spec.Replicas))

	encoded, err := spec.JSON()
	if err != nil {
		return nil, err
	}

	action := &Action{
		Part:   PartStream,
		Name:   spec.Name,
		Result: ResultMissing,
		Stream: encoded,
	}
	action.create = func(ctx context.Context) error { return p.createStream(ctx, spec, action) }

	return action, nil
}

// createStream creates the stream and records its final configuration in action.
func (p *Plan) createStream(ctx context.Context, spec jsadmin.StreamSpec, action *Action) error {
	err := p.nats.CreateStream(ctx, spec)

	// Only the server knows whether the cluster and the account allow that many replicas.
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
		p.Findings = append(p.Findings, preflight.StreamFeatures(created)...)
	}

	action.Stream, err = spec.JSON()

	return err
}
