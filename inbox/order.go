package inbox

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"
)

// pinIDHeader changes its value whenever JetStream pins a client.
const pinIDHeader = "Nats-Pin-Id"

// pinState is the role of a process under Config.Ordered.
type pinState string

const (
	// pinStandby means that JetStream delivers nothing to this process.
	pinStandby pinState = "standby"

	// pinTakingOver means that this process is pinned, but its workers are paused. The messages
	// that its predecessor held are redelivered after newer ones and in any order, so the next
	// event of an aggregate is unknown until all of them have arrived.
	pinTakingOver pinState = "taking over"

	// pinActive means that this process holds every unacknowledged message and is handling events.
	pinActive pinState = "active"
)

// orderedPuller receives all messages while this process is pinned, and none otherwise. It has no
// prefetch limit, because one blocked aggregate could exhaust it and starve the others.
type orderedPuller struct {
	*Consumer
	state pinState
	pinID string
}

func (p *orderedPuller) next(ctx context.Context) error {
	err := p.fetch(maxFetchMessages, p.enqueue, jetstream.FetchPriorityGroup(pinnedGroup))
	if errors.Is(err, jetstream.ErrPinIDMismatch) {
		p.becomeStandby()
		return nil
	}
	if err != nil {
		return err
	}
	if p.state != pinTakingOver {
		return nil
	}

	complete, err := p.holdsAllPending(ctx)
	if err != nil {
		return err
	}
	if complete {
		p.becomeActive()
	}

	return nil
}

func (p *orderedPuller) enqueue(j *job) {
	if pinID := j.msg.Headers().Get(pinIDHeader); pinID != p.pinID {
		p.beginTakeover(pinID)
	}

	p.queue.add(j)
}

func (p *orderedPuller) beginTakeover(pinID string) {
	p.cfg.Logger.Info("pinned: taking over all aggregates")

	p.state = pinTakingOver
	p.pinID = pinID
	p.queue.setPaused(true)
	p.standby.Store(false)
}

func (p *orderedPuller) becomeActive() {
	p.state = pinActive
	p.queue.setPaused(false)
}

func (p *orderedPuller) becomeStandby() {
	p.cfg.Logger.Info("no longer pinned: standing by")

	p.state = pinStandby
	p.pinID = ""
	p.standby.Store(true)
	nakAll(p.queue.removeUnstarted())
}

// holdsAllPending reports whether the queue contains every message that awaits an ack.
//
// JetStream reports only how many there are, so a queued message that is no longer pending would
// mask a missing one. The previous process may just have acknowledged any event that has an inbox
// row; these are therefore acknowledged here instead of being counted.
func (p *orderedPuller) holdsAllPending(ctx context.Context) (bool, error) {
	info, err := p.sourceInfo(ctx)
	if err != nil {
		return false, err
	}

	held := p.queue.all()
	handled, err := p.findHandled(ctx, eventIDs(held))
	if err != nil {
		return false, fmt.Errorf("find handled events: %w", err)
	}

	pending := 0
	for _, j := range held {
		if handled[j.event.ID] {
			msg := p.queue.remove(j)
			_ = msg.Ack() // At worst, the message is redelivered and deduplicated.
			continue
		}

		// An unhandled message at or below the ack floor has been deleted from the stream.
		if j.event.StreamSequence > info.AckFloor.Stream {
			pending++
		}
	}

	return pending >= info.NumAckPending, nil
}

const findHandledSQL = "SELECT event_id FROM {schema}.inbox WHERE consumer = $1 AND event_id = ANY ($2)"

// findHandled returns the subset of ids that have an inbox row.
func (c *Consumer) findHandled(ctx context.Context, ids []string) (map[string]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	rows, err := c.pool.Query(ctx, c.sql(findHandledSQL), unprepared, c.cfg.Name, ids)
	if err != nil {
		return nil, err
	}

	var id string
	handled := map[string]bool{}
	_, err = pgx.ForEachRow(rows, []any{&id}, func() error {
		handled[id] = true
		return nil
	})

	return handled, err
}
