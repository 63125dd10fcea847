package setup

import (
	"context"
	"slices"
)

// Apply creates the missing parts, and calls report for each of the actions in order. It changes nothing if
// [Plan.Fault] returns an error.
func (p *Planner) Apply(ctx context.Context, report func(Action)) error {
	if err := p.Fault(); err != nil {
		return err
	}

	if err := p.applySteps(ctx, report); err != nil {
		return err
	}

	if err := p.applyGrants(ctx); err != nil {
		return err
	}

	// Some checks need all parts to exist, and a concurrent setup may have used other options.
	outcome, err := NewPlanner(ctx, p.conn, p.nats, p.opts)
	if err != nil {
		return err
	}

	if err := outcome.Findings.Fault(); err != nil || p.stream.action == nil {
		return err
	}

	return RecordStream(ctx, p.conn, p.nats, p.opts.Outbox)
}

func (p *Planner) applySteps(ctx context.Context, report func(Action)) error {
	// Only an attempt shows whether NATS accepts the stream, as when the account requires --max-bytes. It goes
	// first, so that a rejection leaves nothing behind in PostgreSQL. The loop then only reports it.
	streamStep := slices.Index(p.steps, p.stream.action)
	if streamStep >= 0 {
		if err := p.stream.action.apply(ctx); err != nil {
			return err
		}
	}

	for i, action := range p.steps {
		if err := action.apply(ctx); err != nil {
			// If a migration fails, the user still has to learn that the stream exists by now.
			if i < streamStep {
				report(*p.stream.action)
			}

			return err
		}

		if slices.Contains(p.Actions, action) {
			report(*action)
		}
	}

	return nil
}
