package forwarder

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// storeDeadLetters stores a dead letter for each poison event among the entries, in one statement.
// Publishing can then pass over all of them without interrupting a batch. In halt mode it returns
// an error for the first one instead.
func (p *publisher) storeDeadLetters(ctx context.Context, entries []*entry) error {
	// Do not condemn events on the basis of an outdated stream configuration.
	if _, err := p.stream.Check(ctx); err != nil {
		return err
	}

	var poisoned []*entry
	for _, e := range entries {
		if p.needsDeadLetter(e) {
			e.poison = p.validate(e)
			poisoned = append(poisoned, e)
		}
	}

	if len(poisoned) == 0 {
		return nil
	}
	if p.f.cfg.HaltOnPoison {
		return haltError(poisoned[0])
	}

	storedLSN, err := p.f.servers.storeDeadLetters(ctx, p.source(), p.server.WalsenderPID, poisoned)
	if err != nil {
		return err
	}
	p.tracker.Hold(storedLSN)

	for _, e := range poisoned {
		e.hasDeadLetter = true

		p.f.status.update(func(s *Status) { s.DeadLetters[e.poison.Code]++ })
		p.f.log.Warn("dead letter: the event was not published", "event_id", e.id, "position", e.event.Position.String(),
			"reason_code", e.poison.Code, "reason", e.poison.Reason, "hint", "outbox-cdc dead-letter show "+e.id)
	}

	p.markStreaming()

	return nil
}

// validate returns why an event can never be published, or nil.
func (p *publisher) validate(e *entry) *sink.Poison {
	if e.poison != nil {
		return e.poison
	}

	return p.stream.Validate(e.message)
}

func (p *publisher) needsDeadLetter(e *entry) bool {
	return !e.isOmitted() && p.validate(e) != nil
}

// restoreDeadLetters stores again the dead letters that a failover has lost. The entries precede
// the high-water mark, so the poison events of an earlier timeline among them once had one.
func (p *publisher) restoreDeadLetters(ctx context.Context, entries []*entry) error {
	var lost []*entry
	for _, e := range entries {
		if e.event.Position.Timeline != p.timelines.Current && p.needsDeadLetter(e) {
			lost = append(lost, e)
		}
	}

	if len(lost) == 0 {
		return nil
	}

	return p.storeDeadLetters(ctx, lost)
}

func haltError(e *entry) error {
	message := fmt.Sprintf("event %q at position %s can never be published: %s", e.id, e.event.Position, e.poison.Reason)

	return fault.NewOperator("poison", message, "outbox-cdc start --on-poison dead-letter # once, to leave it behind", nil)
}
