package setup

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// planStream returns the action for the stream, which may be nil, and the findings about it. A failure of NATS is
// one of them, so that it does not hide those about PostgreSQL.
func (p *Plan) planStream(ctx context.Context) (action *Action, findings rules.Findings) {
	if p.opts.NoStream {
		return nil, nil
	}

	err := p.opts.NATSErr
	if err == nil {
		action, findings, err = p.inspectStream(ctx)
	}

	findings.AddError(err)

	return action, findings
}

func (p *Plan) inspectStream(ctx context.Context) (*Action, rules.Findings, error) {
	status, err := p.nats.StreamStatus(ctx, p.opts.StreamSpec.Name)
	if err != nil {
		return nil, nil, err
	}

	// The definition does not include the subjects that the first setup was given.
	want := p.opts.StreamSpec
	if p.opts.Phase != definition.Proposed && len(want.Subjects) == 0 {
		want.Subjects = status.Subjects
	}

	findings, err := rules.Stream(ctx, p.nats, status, want, p.opts.Outbox)
	if err != nil {
		return nil, nil, err
	}

	sharing, err := p.checkSharing(ctx, status)
	if err != nil {
		return nil, findings, err
	}

	// The other fixes would adapt a stream that is not ours.
	if len(sharing.Failures()) > 0 {
		return nil, sharing, nil
	}

	findings.Append(sharing...)

	if status.Exists {
		p.subjects = status.Subjects

		return existing(PartStream, status.Name), findings, nil
	}

	p.createsStream = true
	p.subjects = p.opts.streamSubjects()
	findings.Append(rules.NewStreamSubjects(p.subjects, p.opts.Subject)...)

	action, err := p.planNewStream(ctx)

	return action, findings, err
}

// checkSharing lets a new outbox join the stream of another publisher only if the user has named that stream.
func (p *Plan) checkSharing(ctx context.Context, status sink.StreamStatus) (fs rules.Findings, err error) {
	if p.opts.Phase != definition.Proposed {
		return nil, nil
	}

	sharing, err := p.describeSharing(ctx, status)

	switch {
	case err != nil || sharing == "":
	case p.opts.IsStreamNamed:
		fs.Warn(fault.CodeStreamShared, "prefer a --stream and a --subject of its own for each outbox",
			"stream %s %s: each outbox in it needs rows and a --source of its own, "+
				"and only the duplicate window keeps a late duplicate out of a shared stream", status.Name, sharing)
	default:
		fs.Fail(fault.CodeStreamShared, "repeat the command with another --stream and --subject, or share it with --stream "+status.Name,
			"stream %s %s", status.Name, sharing)
	}

	return fs, err
}

// sharingSample is how many messages are examined at each end of a stream.
const sharingSample = 1000

// describeSharing returns a predicate that says who else uses a stream, or "". The messages of an earlier
// installation of this outbox do not count.
func (p *Plan) describeSharing(ctx context.Context, status sink.StreamStatus) (sharing string, err error) {
	if i := slices.IndexFunc(p.others, func(other definition.Outbox) bool { return other.Stream == status.Name }); i >= 0 {
		return "belongs to outbox " + p.others[i].Slot, nil
	}

	first := status.FirstSequence
	last := status.LastSequence

	if isEmpty := last == 0 || first > last; isEmpty {
		return "", nil
	}

	visit := func(m *stream.MessageInfo) error {
		if m.Source != p.Server.SystemIdentifier+"/"+p.opts.Source {
			sharing = "holds the messages of another publisher"
		}

		return nil
	}

	reader := p.nats.Reader(status.Name)
	span := min(last-first, sharingSample)

	if err := reader.Scan(ctx, first, first+span, visit); err != nil {
		return "", err
	}

	err = reader.Scan(ctx, last-span, last, visit)

	return sharing, err
}

// streamSubjects returns the subjects of a new stream, or none if the options do not determine them.
func (o Options) streamSubjects() []string {
	if len(o.StreamSpec.Subjects) > 0 {
		return o.StreamSpec.Subjects
	}

	return rules.DefaultSubjects(o.Subject)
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
		spec.Replicas = rules.RecommendedReplicas
	}

	if err := version.CheckReplicas(spec.Name, spec.Replicas); err != nil {
		return nil, err
	}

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
func (p *Plan) createStream(ctx context.Context, spec stream.StreamSpec, action *Action) error {
	err := p.nats.CreateStream(ctx, spec)

	// Only the server knows whether the cluster and the account allow that many replicas.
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
		p.report(rules.StreamFeatures(created))
	}

	action.Stream, err = spec.JSON()

	return err
}
