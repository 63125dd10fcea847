package inbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// orderedPuller fetches messages under Config.Ordered. JetStream then pins one process, and delivers
// only to that process. The pin moves to another process if the first stops pulling.
//
// Say that the first process dies while it holds message 10 of an aggregate. Its successor receives
// 11 at once, but 10 only when the ack wait has passed. So the successor pauses its workers until it
// holds every message that JetStream counts as unacknowledged. That pause is called a takeover.
//
// The puller cannot stop pulling when it has enough, because the pin would expire. Nor may it pull all that
// JetStream allows: each held message needs its ack wait extended, and is redelivered in a
// takeover. On an overloaded machine that traffic delays the pull requests until the pin is lost,
// which causes the next takeover. So while it needs no messages, it requests one at a time.
type orderedPuller struct {
	fetcher
	store *store
	state pinState

	// standby tells the goroutine that extends ack waits whether state is pinStandby.
	standby *atomic.Bool

	// lastDelivery is the consumer sequence of the most recent message.
	lastDelivery uint64

	// redeliveries is the number of redelivered messages in the most recent response.
	redeliveries int

	// missing is the number of unacknowledged messages that a takeover was last seen to be waiting for.
	missing int
}

const (
	// pinIDHeader changes its value whenever JetStream pins a client.
	pinIDHeader = "Nats-Pin-Id"

	// orderedPrefetch is the number of messages in a request. The next request is due when fewer than
	// that are held, so a process with a backlog holds up to twice as many.
	orderedPrefetch = 500

	// takeoverPollInterval is how often a takeover looks for redeliveries.
	takeoverPollInterval = 100 * time.Millisecond

	// unpinTimeout is how long a shutdown waits for a request that NATS drops if the user may not make it.
	unpinTimeout = time.Second
)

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

func (p *orderedPuller) next(ctx context.Context) error {
	n := p.waitForDemand(ctx)
	p.redeliveries = 0

	err := p.fetch(n, p.enqueue)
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

	if p.missing, err = p.reconcileUnacked(ctx); err != nil {
		return err
	}
	if p.missing == 0 {
		p.becomeActive()
	}

	return nil
}

// waitForDemand returns the number of messages to request next. It waits until some are needed, but
// not for so long that the pin would expire.
func (p *orderedPuller) waitForDemand(ctx context.Context) int {
	if p.state == pinTakingOver {
		return p.waitForRedeliveries(ctx)
	}

	timeout := time.After(p.source.requestTimeout() / 2)

	for p.workersAreSupplied() {
		select {
		case <-p.queue.shrunk:
		case <-timeout:
			return 1
		case <-ctx.Done():
			return 1
		}
	}

	return orderedPrefetch
}

// waitForRedeliveries is waitForDemand during a takeover. JetStream sends the redeliveries that are
// due before any new message, so the requests grow for as long as they return redeliveries. Any
// new message that they return as well lengthens the next takeover.
func (p *orderedPuller) waitForRedeliveries(ctx context.Context) int {
	if p.redeliveries > 0 {
		return min(2*p.redeliveries, max(p.missing, 1), maxFetchMessages)
	}

	sleepWithJitter(ctx, min(takeoverPollInterval, p.source.requestTimeout()/2))

	return 1
}

// workersAreSupplied reports whether more messages would only wait for a worker. The size of the
// queue alone does not tell, because one blocked aggregate could fill it and starve the others.
func (p *orderedPuller) workersAreSupplied() bool {
	reserve := max(orderedPrefetch, minBatchesPerWorker*p.cfg.Workers*p.cfg.Batch)
	hasReserve := p.queue.size() >= reserve || p.queue.isHalfFull()

	return hasReserve && p.queue.hasReady()
}

// enqueue adds a message to the queue, and begins a takeover if earlier messages may be outstanding.
func (p *orderedPuller) enqueue(msg *nats.Msg, j *job) {
	var sequence uint64
	if meta, err := msg.Metadata(); err == nil {
		sequence = meta.Sequence.Consumer
	}

	switch pinID := msg.Header.Get(pinIDHeader); {
	case pinID != p.pinID:
		p.cfg.Logger.Info("pinned: taking over all aggregates")
		p.beginTakeover(pinID)

	case sequence != p.lastDelivery+1:
		// A message that was lost in transit is like one that a previous process held.
		p.cfg.Logger.Info("a delivery is missing: waiting for its redelivery")
		p.beginTakeover(pinID)
	}

	if j.event.Delivery > 1 {
		p.redeliveries++
	} else {
		j.firstPinID = p.pinID
	}

	p.lastDelivery = sequence
	p.queue.add(j)
}

func (p *orderedPuller) beginTakeover(pinID string) {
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

// resign removes the pin, which would otherwise outlast this process by up to the ack wait.
func (p *orderedPuller) resign(ctx context.Context) {
	if p.state == pinStandby {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), unpinTimeout)
	defer cancel()

	if err := p.unpin(ctx); err != nil {
		p.cfg.Logger.Warn("cannot unpin: a standby process takes over only after the ack wait", "error", cmp.Or(p.source.permissions.check(), err))
	}
}

func (p *orderedPuller) unpin(ctx context.Context) error {
	stream, err := p.source.js.Stream(ctx, p.cfg.Stream)
	if err != nil {
		return err
	}

	info, err := p.source.consumer.Info(ctx)
	if err != nil {
		return err
	}

	// The request removes any pin, and another process may have taken over already.
	for _, group := range info.PriorityGroups {
		if group.PinnedClientID == p.pinID {
			return stream.UnpinConsumer(ctx, p.source.durable, group.Group)
		}
	}

	return nil
}

// reconcileUnacked compares the queue with the messages for which JetStream awaits an ack, and returns how
// many are not in the queue, or a lower bound of that. It acks or naks the queued messages that would
// distort the comparison.
//
// JetStream reports only their number. Say that it counts two, 10 and 12, and that the queue holds 11
// and 12, because the previous process acknowledged 11 just after its redelivery. The numbers agree
// although 10 is missing. That can happen to any message that the previous process has seen and whose
// event has an inbox row. Such messages are therefore acknowledged here instead of being counted.
func (p *orderedPuller) reconcileUnacked(ctx context.Context) (int, error) {
	info, err := p.source.refreshInfo(ctx)
	if err != nil {
		return 0, err
	}

	// While redeliveries are outstanding, the counts usually show it without a query.
	held := p.queue.all()
	if len(held) < info.NumAckPending {
		return info.NumAckPending - len(held), nil
	}

	handled, err := p.store.findHandled(ctx, eventIDs(held))
	if err != nil {
		return 0, fmt.Errorf("find handled events: %w", err)
	}

	missing := info.NumAckPending

	for _, j := range held {
		// A message that only this process has seen is counted even if its event has an inbox row,
		// because no other can acknowledge it. During a replay, every new message is such a
		// duplicate. If they were left out, each request for a redelivery would return the next one,
		// and the takeover would not end.
		mayBeAcknowledged := handled[j.event.ID] && j.firstPinID != p.pinID

		switch {
		case mayBeAcknowledged:
			_ = p.source.acknowledge(ctx, p.queue.remove(j)) // At worst, the message is redelivered and deduplicated.

		case j.event.StreamSequence <= info.AckFloor.Stream:
			// JetStream no longer counts the message, because it has been deleted from the stream.

		case p.source.hasDelivered(p.queue.deliveryOf(j)):
			missing--

		default:
			// The JetStream consumer has been recreated, perhaps during an outage and before this message
			// was requested. Only another delivery tells whether the message belongs to the new one.
			_ = p.queue.deliveryOf(j).nak()
		}
	}

	return max(missing, 0), nil
}
