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

// checkSharing lets a new outbox join the stream of another publisher only if the user has named that stream.
func (p *Planner) checkSharing(ctx context.Context, info sink.StreamStatus) (fs rules.Findings, err error) {
	if p.opts.Lifecycle != definition.Proposed {
		return nil, nil
	}

	sharing, err := p.describeSharing(ctx, info)

	switch {
	case err != nil || sharing == "":
	case p.opts.IsStreamNamed:
		fs.Warn(fault.CodeStreamShared, "stop the other publisher if this outbox replaces it; otherwise prefer a --stream and a --subject of its own",
			"stream %s %s: outboxes that share a stream need different rows and a different --source, "+
				"and duplicates are removed only within the duplicate window", info.Name, sharing)
	default:
		fs.Fail(fault.CodeStreamShared, "repeat the command with another --stream and --subject, or share it with --stream "+info.Name,
			"stream %s %s", info.Name, sharing)
	}

	return fs, err
}

// sharingSample is how many messages are examined at each end of a stream.
const sharingSample = 1000

// describeSharing says who else uses a stream, as in "belongs to outbox billing", or returns "". The messages of
// an earlier installation of this outbox do not count.
func (p *Planner) describeSharing(ctx context.Context, info sink.StreamStatus) (sharing string, err error) {
	if i := slices.IndexFunc(p.others, func(other definition.Outbox) bool { return other.Stream == info.Name }); i >= 0 {
		return "belongs to outbox " + p.others[i].Slot, nil
	}

	first := info.FirstSequence
	last := info.LastSequence

	if isEmpty := last == 0 || first > last; isEmpty {
		return "", nil
	}

	visit := func(m *stream.MessageInfo) error {
		if m.Source != p.Plan.Server.SystemIdentifier+"/"+p.opts.Source {
			sharing = "holds the messages of another publisher"
		}

		return nil
	}

	reader := p.nats.Reader(info.Name)
	span := min(last-first, sharingSample)

	if err := reader.Scan(ctx, first, first+span, visit); err != nil {
		return "", err
	}

	err = reader.Scan(ctx, last-span, last, visit)

	return sharing, err
}
