package setup

import (
	"cmp"
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// checkSharing lets a new outbox join the stream of another publisher only if the user has named that stream.
func (p *Planner) checkSharing(ctx context.Context, info sink.StreamStatus) (fs rules.Findings, err error) {
	if p.opts.Lifecycle != definition.Proposed {
		return nil, nil
	}

	sharing, err := p.readSharing(ctx, info)
	if err != nil || sharing.description == "" {
		return nil, err
	}

	const ownStream = "repeat the command with another --stream and --subject"

	var fix string

	switch {
	case sharing.hasOtherCluster && p.opts.IsStreamNamed:
		fs.Warn(fault.CodeStreamShared, "if this is that database after an upgrade, start with --accept-new-cluster; "+
			"otherwise set up the outbox with a --stream and a --subject of its own",
			"stream %s %s, so a forwarder refuses it", info.Name, sharing.description)

		return fs, nil

	case p.opts.IsStreamNamed:
		fs.Warn(fault.CodeStreamShared, "stop the other publisher if this outbox replaces it; otherwise prefer a --stream and a --subject of its own",
			"stream %s %s: outboxes that share a stream need different rows and a different --source, "+
				"and duplicates are removed only within the duplicate window", info.Name, sharing.description)

		return fs, nil

	case sharing.hasOtherCluster:
		fix = ownStream + "; or, if that database is gone and no consumer needs its events, first delete the stream: nats stream rm " + info.Name

	case info.Validate(p.opts.Subject) != nil:
		fix = ownStream

	default:
		fix = ownStream + ", or share it with --stream " + info.Name
	}

	fs.Fail(fault.CodeStreamShared, fix, "stream %s %s", info.Name, sharing.description)

	return fs, nil
}

// withdrawUnusableStreams is for a new stream whose subjects another stream has. The fix of that finding offers the
// other stream, so it is replaced if no forwarder of this outbox could publish there.
func (p *Planner) withdrawUnusableStreams(ctx context.Context, findings rules.Findings) error {
	if p.opts.Lifecycle != definition.Proposed || !findings.Has(fault.CodeStreamOverlap) {
		return nil
	}

	for _, subject := range p.opts.streamSubjects() {
		names, err := p.nats.StreamsCovering(ctx, subject)
		if err != nil {
			return err
		}

		if !slices.ContainsFunc(names, func(name string) bool { return p.isUnusable(ctx, name) }) {
			continue
		}

		for i, finding := range findings {
			if finding.Code == fault.CodeStreamOverlap {
				findings[i].Fix = rules.OwnSubjectHint(p.opts.Outbox)
			}
		}
	}

	return nil
}

// isUnusable reports whether a forwarder would refuse a stream, or this user cannot read it.
func (p *Planner) isUnusable(ctx context.Context, name string) bool {
	info, err := p.nats.StreamStatus(ctx, name)
	if err != nil || info.Validate(p.opts.Subject) != nil {
		return true
	}

	sharing, err := p.readSharing(ctx, info)

	return err != nil || sharing.hasOtherCluster
}

// sharing says who else uses a stream. It is zero if the stream has no other publisher.
type sharing struct {
	// description continues a sentence about the stream, as in "belongs to outbox billing".
	description string

	// hasOtherCluster means that another PostgreSQL cluster has published under this outbox's source name.
	hasOtherCluster bool
}

// sharingSample is how many messages are examined at each end of a stream.
const sharingSample = 1000

// readSharing does not count the messages of an earlier installation of this outbox.
func (p *Planner) readSharing(ctx context.Context, info sink.StreamStatus) (found sharing, err error) {
	if i := slices.IndexFunc(p.others, func(other definition.Outbox) bool { return other.Stream == info.Name }); i >= 0 {
		return sharing{description: "belongs to outbox " + p.others[i].Slot}, nil
	}

	first := info.FirstSequence
	last := info.LastSequence

	if isEmpty := last == 0 || first > last; isEmpty {
		return sharing{}, nil
	}

	visit := func(m *stream.MessageInfo) error {
		switch {
		case m.SourceName() != p.opts.Source:
			found.description = cmp.Or(found.description, "holds the messages of another publisher")

		case m.SystemID() != p.Plan.Server.SystemIdentifier:
			found.description = "holds the events of source " + p.opts.Source + " from another PostgreSQL cluster"
			found.hasOtherCluster = true
		}

		return nil
	}

	reader := p.nats.Reader(info.Name)
	span := min(last-first, sharingSample)

	if err := reader.Scan(ctx, first, first+span, visit); err != nil {
		return sharing{}, err
	}

	err = reader.Scan(ctx, last-span, last, visit)

	return found, err
}
