//go:build soak

package operations

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// messageKey identifies a stored message, even if a rollback has reissued its sequence. A redelivery by
// JetStream has the same key, and a second publication has another.
type messageKey struct {
	storedAt int64
	sequence uint64
}

// arrival is a message that the consumer has received.
type arrival struct {
	messageKey

	// number is that of the journal entry, or -1 if the message has none.
	number int

	// republished is the header Outbox-Republished.
	republished string

	// mayBeRepeated is why its event may be published again after an operation has removed it, or nil.
	mayBeRepeated *exemption
}

func newArrival(message testenv.Message) arrival {
	number, err := strconv.Atoi(e2e.Submatch(numberInPayload, string(message.Data)))
	if err != nil {
		number = -1
	}

	return arrival{
		messageKey:  messageKey{storedAt: message.StoredAt.UnixNano(), sequence: message.Sequence},
		number:      number,
		republished: message.Header.Get("Outbox-Republished"),
	}
}

// isReplayOf reports whether an operator has asked for the message.
func (a arrival) isReplayOf(entry *journalEntry) bool {
	return a.republished == "replay" && entry.isReplayed
}

// mayBeFromTable includes a released event, because a row that is read from the table and then held keeps its place.
func (a arrival) mayBeFromTable() bool { return a.republished == "recover" || a.republished == "retry" }

// recorder is a durable consumer that remembers what it has received.
type recorder struct {
	js     jetstream.JetStream
	stream string
	config jetstream.ConsumerConfig

	// fetching is held during each request, and while the consumer is paused.
	fetching sync.Mutex
	consumer jetstream.Consumer

	mu       sync.Mutex
	arrivals map[messageKey]arrival
}

func startRecorder(o *e2e.Outbox, aggregateType string) *recorder {
	const idleInterval = 200 * time.Millisecond

	r := &recorder{
		js:       testenv.JetStream(o.TB, o.NATSURL),
		stream:   o.Stream,
		arrivals: map[messageKey]arrival{},
		config: jetstream.ConsumerConfig{
			Durable:       aggregateType,
			FilterSubject: o.Stream + "." + aggregateType + ".>",
			AckWait:       2 * time.Second,
		},
	}

	repeatUntilCleanup(o.TB, func(ctx context.Context) {
		r.paused(func() {
			// After any error, the stream may be another one.
			if err := r.fetch(ctx); err != nil {
				r.consumer = nil
			}
		})

		e2e.Pause(ctx, idleInterval)
	})

	return r
}

// paused runs a function while the consumer receives nothing.
func (r *recorder) paused(do func()) {
	r.fetching.Lock()
	defer r.fetching.Unlock()

	do()
}

var numberInPayload = regexp.MustCompile(`"number": ?(\d+)`)

func (r *recorder) fetch(ctx context.Context) (err error) {
	const maxBatch = 1000

	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()

	if r.consumer == nil {
		if r.consumer, err = r.js.CreateOrUpdateConsumer(ctx, r.stream, r.config); err != nil {
			return err
		}
	}

	batch, err := r.consumer.FetchNoWait(maxBatch)
	if err != nil {
		return err
	}

	for message := range batch.Messages() {
		if err := r.record(message); err != nil {
			return err
		}
	}

	return batch.Error()
}

func (r *recorder) record(message jetstream.Msg) error {
	metadata, err := message.Metadata()
	if err != nil {
		return err
	}

	received := newArrival(testenv.Message{
		Header:   message.Headers(),
		Data:     message.Data(),
		Sequence: metadata.Sequence.Stream,
		StoredAt: metadata.Timestamp,
	})

	r.mu.Lock()
	defer r.mu.Unlock()

	if _, isRedelivery := r.arrivals[received.messageKey]; !isRedelivery {
		r.arrivals[received.messageKey] = received
	}

	return message.Ack()
}

// inStreamOrder returns the arrivals in the order in which the messages were stored.
func (r *recorder) inStreamOrder() []arrival {
	r.mu.Lock()
	defer r.mu.Unlock()

	return slices.SortedFunc(maps.Values(r.arrivals), func(a, b arrival) int {
		return cmp.Or(cmp.Compare(a.storedAt, b.storedAt), cmp.Compare(a.sequence, b.sequence))
	})
}

// noteDestroyed marks the messages that are no longer among those of the stream.
func (r *recorder) noteDestroyed(remaining []arrival, by *exemption) {
	exists := map[messageKey]bool{}
	for _, message := range remaining {
		exists[message.messageKey] = true
	}

	r.allowRepetition(by, func(received arrival) bool { return !exists[received.messageKey] })
}

// noteRemovedEarly marks the removed messages that may have had no receipt, because their events have not been awaited.
func (r *recorder) noteRemovedEarly(isRemoved func(arrival) bool, journal []*journalEntry, by *exemption) {
	r.allowRepetition(by, func(received arrival) bool {
		return isRemoved(received) && received.number >= 0 && !journal[received.number].isAwaited
	})
}

// allowRepetition keeps the first exemption of a message, unless that allows only some kinds of repetition.
func (r *recorder) allowRepetition(by *exemption, isAffected func(arrival) bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for key, received := range r.arrivals {
		isOpen := received.mayBeRepeated == nil || received.mayBeRepeated == byEarlyPurge

		if isOpen && isAffected(received) {
			received.mayBeRepeated = by
			r.arrivals[key] = received
		}
	}
}

// drain waits until the consumer has received what the stream holds now, and returns the stream's last sequence.
//
// The counters in the consumer's info cannot show that. In a cluster, a consumer that was just created or restored
// can report no pending messages before it has delivered them.
func (p *pipeline) drain() (lastSequence uint64) {
	p.TB.Helper()

	lastSequence = p.readStreamState().LastSeq
	stored := p.readStored()

	testenv.Eventually(p.TB, testenv.Timeout, func() error {
		// A work queue cannot be read by a second consumer, but it removes each message that has been received.
		if p.setup.isWorkQueue {
			if state := p.readStreamState(); state.Msgs > 0 && state.FirstSeq <= lastSequence {
				return fmt.Errorf("work queue %s still has message %d", p.Stream, state.FirstSeq)
			}
		}

		for _, message := range stored {
			if !p.consumer.hasReceived(message) {
				return fmt.Errorf("the consumer of outbox %s has not received message %d", p.Slot, message.sequence)
			}
		}

		return nil
	})

	return lastSequence
}

func (r *recorder) hasReceived(message arrival) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	_, hasArrived := r.arrivals[message.messageKey]

	return hasArrived
}
