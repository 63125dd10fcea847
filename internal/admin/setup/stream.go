package setup

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// streamPlan is the part of a [Plan] that concerns NATS. It is zero if the options omit the stream.
type streamPlan struct {
	// action is nil if a finding says why the stream cannot be inspected, shared or created.
	action   *Action
	findings rules.Findings

	// subjects are those that the stream has or, if it is new, will have.
	subjects []string
	isNew    bool

	// A new stream is created from replacement if it takes the place of a deleted one, and otherwise from spec.
	replacement stream.Config
	spec        stream.Spec
}

// planStream turns an error into a finding, so that an unreachable NATS does not hide what is wrong in PostgreSQL.
func (p *Planner) planStream(ctx context.Context, inst *catalog.Installation) streamPlan {
	if p.opts.NoStream {
		return streamPlan{}
	}

	plan, err := p.tryPlanStream(ctx, inst)
	plan.findings.AddError(err)

	return plan
}

// tryPlanStream plans to adopt an existing stream, to replace a deleted one, or to create the first.
// After an error, the plan still has the findings up to that point.
func (p *Planner) tryPlanStream(ctx context.Context, inst *catalog.Installation) (plan streamPlan, err error) {
	if p.opts.NATSErr != nil {
		return plan, p.opts.NATSErr
	}

	info, err := p.nats.StreamStatus(ctx, p.opts.StreamSpec.Name)
	if err != nil {
		return plan, err
	}

	if !info.Exists {
		former, err := p.readFormerStream(ctx, inst)
		if err != nil {
			return plan, err
		}
		if former != nil {
			return p.planReplacement(former)
		}
	}

	// The definition does not store --stream-subjects. A repeated setup without that flag must not object to
	// the subjects that the first one was given.
	want := p.opts.StreamSpec
	if p.opts.Lifecycle != definition.Proposed && len(want.Subjects) == 0 {
		want.Subjects = info.Subjects
	}

	findings, err := rules.Stream(ctx, p.nats, info, want, p.opts.Outbox)
	if err != nil {
		return plan, err
	}

	if err := p.withdrawUnusableStreams(ctx, findings); err != nil {
		return plan, err
	}

	sharing, err := p.checkSharing(ctx, info)
	if err != nil {
		return streamPlan{findings: findings}, err
	}

	// If the stream belongs to another service, report only that. The hints of the other findings would
	// tell the user to edit that service's stream.
	if len(sharing.Failures()) > 0 {
		return streamPlan{findings: sharing}, nil
	}

	plan.findings = slices.Concat(findings, sharing)

	if info.Exists {
		plan.subjects = info.Subjects
		plan.action = existing(PartStream, info.Name)

		return plan, nil
	}

	plan.isNew = true
	plan.subjects = p.opts.streamSubjects()
	plan.findings.Append(rules.NewStreamSubjects(plan.subjects, p.opts.Subject)...)

	if plan.spec, err = p.newStreamSpec(ctx, plan.subjects); err != nil {
		return plan, err
	}

	encoded, err := plan.spec.JSON()
	if err != nil {
		return plan, err
	}

	plan.action = &Action{Part: PartStream, Name: plan.spec.Name, Result: ResultMissing, Stream: encoded}

	return plan, nil
}

// newStreamSpec returns the settings of a new stream, with every feature that the server offers.
func (p *Planner) newStreamSpec(ctx context.Context, subjects []string) (stream.Spec, error) {
	version := p.nats.JetStreamVersion(ctx)

	spec := p.opts.StreamSpec
	spec.Subjects = subjects
	spec.AllowBatched = version.SupportsFastBatches()
	spec.AllowAtomic = version.SupportsAtomicBatches()

	mayReplicate := version.SupportsReplicas() && p.nats.MayBeClustered()
	if spec.Replicas == 0 && mayReplicate {
		spec.Replicas = rules.RecommendedReplicas
	}

	return spec, version.CheckReplicas(spec.Name, spec.Replicas)
}

// createStream creates the stream and records its final configuration in action.
func (p *Planner) createStream(ctx context.Context, action *Action) error {
	if p.stream.replacement != nil {
		return ReplaceStream(ctx, p.nats, p.opts.Outbox, p.stream.replacement)
	}

	spec := p.stream.spec
	err := p.nats.CreateStream(ctx, spec)

	// A cluster of two servers rejects three replicas, and a client cannot tell its size beforehand. A number that
	// the user has asked for is never reduced.
	usesDefaultReplicas := spec.Replicas != p.opts.StreamSpec.Replicas
	if usesDefaultReplicas && stream.IsRejection(err) {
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
		p.addFindings(rules.StreamFeatures(created))
	}

	action.Stream, err = spec.JSON()

	return err
}

// readFormerStream returns the recorded configuration of a missing stream, or nil if there is none.
func (p *Planner) readFormerStream(ctx context.Context, inst *catalog.Installation) (stream.Config, error) {
	hasLedger := rules.Schema(inst.Schema, "").Fault() == nil
	if p.opts.Lifecycle == definition.Proposed || !hasLedger {
		return nil, nil
	}

	return ledger.New(p.conn, p.opts.Outbox).Source.StreamConfig(ctx)
}

// planReplacement plans to recreate a deleted stream with its former configuration. Flags such as
// --replicas override single settings.
func (p *Planner) planReplacement(former stream.Config) (streamPlan, error) {
	if p.opts.NoReplacement {
		return streamPlan{}, nil
	}

	config := former.Replacement(p.opts.StreamSpec)

	encoded, err := config.JSON()
	if err != nil {
		return streamPlan{}, err
	}

	action := &Action{
		Part:   PartStream,
		Name:   p.opts.Stream,
		Result: ResultMissing,
		Stream: encoded,
	}

	findings := rules.NewStreamSubjects(config.Subjects(), p.opts.Subject)
	findings.Warn(fault.CodeStreamRecreated, p.opts.Command("recover"),
		"the new stream %s gets the settings of the former stream, but not its messages, sources or consumers", p.opts.Stream)

	return streamPlan{action: action, findings: findings, subjects: config.Subjects(), isNew: true, replacement: config}, nil
}
