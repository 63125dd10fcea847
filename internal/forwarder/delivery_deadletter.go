package forwarder

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// storeDeadLetters stores a dead letter for each poison event among the entries, in one statement.
// Publishing can then omit all of them without splitting a batch.
func (p *publisher) storeDeadLetters(ctx context.Context, entries []*entry) error {
	// Do not reject events on the basis of a stale stream configuration: an operator may just have raised
	// the maximum message size.
	if _, err := p.stream.Check(ctx); err != nil {
		return err
	}

	var poisoned []*entry
	for _, e := range entries {
		if poison := p.unhandledPoison(e); poison != nil {
			e.poison = poison
			poisoned = append(poisoned, e)
		}
	}

	if len(poisoned) == 0 {
		return nil
	}

	storedLSN, err := p.deadLetters.write(ctx, poisoned)
	if err != nil {
		return err
	}

	// Say that the event is at 100, and that its dead letter commits at 400. A standby server that is
	// promoted at 300 is missing the dead letter, so its copy of the slot must not have passed the event.
	p.window.holdSlot(storedLSN)

	for _, e := range poisoned {
		e.hasDeadLetter = true
		p.observer.deadLetterStored(e)
	}

	p.reportHealthy()

	return nil
}

// restoreDeadLetters recreates the dead letters that a failover has lost. The entries precede the
// high-water mark, so the poison events of an earlier timeline among them once had one.
func (p *publisher) restoreDeadLetters(ctx context.Context, entries []*entry) error {
	var lost []*entry
	for _, e := range entries {
		predatesFailover := e.event.Position.Timeline != p.origin.timelines.Current
		if predatesFailover && p.unhandledPoison(e) != nil {
			lost = append(lost, e)
		}
	}

	if len(lost) == 0 {
		return nil
	}

	return p.storeDeadLetters(ctx, lost)
}

// unhandledPoison returns why an event needs a new dead letter, or nil if it does not.
func (p *publisher) unhandledPoison(e *entry) *sink.Poison {
	switch {
	case e.isOmitted():
		return nil
	case e.poison != nil:
		return e.poison
	default:
		return p.stream.Validate(e.message)
	}
}

// deadLetterWriter applies the configured policy to the poison events of one session.
type deadLetterWriter struct {
	outbox       definition.Outbox
	store        deadLetterStore
	halt         bool
	source       string
	walsenderPID uint32
}

// write stores the dead letters and returns an LSN at or after their commit. In halt mode it
// returns an error for the first event instead.
func (w *deadLetterWriter) write(ctx context.Context, poisoned []*entry) (pglogrepl.LSN, error) {
	if w.halt {
		return 0, haltError(w.outbox, poisoned[0])
	}

	batch := deadletter.Batch{Source: w.source, WalsenderPID: w.walsenderPID}
	for _, e := range poisoned {
		batch.Entries = append(batch.Entries, deadletter.Entry{
			Event:      e.event,
			Subject:    e.poison.Subject,
			ReasonCode: e.poison.Code,
			Reason:     e.poison.Reason,
		})
	}

	return w.store.storeDeadLetters(ctx, batch)
}

func haltError(outbox definition.Outbox, e *entry) error {
	message := fmt.Sprintf("event %q at position %s can never be published: %s", e.displayID(), e.event.Position, e.poison.Reason)
	hint := outbox.Command("start --on-poison dead-letter") + " # once, to store this event as a dead letter"

	return fault.NewOperator(fault.CodePoison, message, hint, nil)
}
