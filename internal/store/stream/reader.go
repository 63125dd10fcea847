package stream

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Reader reads a stream without consuming its messages. It is safe for concurrent use.
type Reader struct {
	client  *sink.Client
	retrier *retrier
	stream  string
}

// NewReader returns a reader of the named stream that retries nothing.
func NewReader(client *sink.Client, stream string) Reader {
	return Reader{client: client, retrier: &retrier{}, stream: stream}
}

// Reader returns a reader of the named stream that uses this connection and its [RetryPolicy].
func (c *Client) Reader(stream string) Reader {
	return Reader{client: c.Client, retrier: c.retrier, stream: stream}
}

// Status returns the state of the stream. It fails if the stream does not exist or has no leader.
func (r Reader) Status(ctx context.Context) (sink.StreamStatus, error) {
	return retry(ctx, r.retrier, func() (sink.StreamStatus, error) { return r.client.LeaderStatus(ctx, r.stream) })
}

// ServerID returns the current ID of the server that holds an unreplicated stream, or "" if it
// cannot be determined. See [sink.Client.StreamServerID].
func (r Reader) ServerID(ctx context.Context, stream sink.StreamStatus) (string, error) {
	isRepeated := false

	return retry(ctx, r.retrier, func() (_ string, err error) {
		// The outage may have given the stream another leader.
		if isRepeated {
			if stream, err = r.client.LeaderStatus(ctx, r.stream); err != nil {
				return "", err
			}
		}
		isRepeated = true

		return r.client.StreamServerID(ctx, stream)
	})
}

// Message returns the message with the given sequence, or nil if there is none.
func (r Reader) Message(ctx context.Context, sequence uint64) (*MessageInfo, error) {
	return r.get(ctx, sink.MessageQuery{Sequence: sequence})
}

// FirstFrom returns the first message at or after a sequence, or nil if there is none.
func (r Reader) FirstFrom(ctx context.Context, sequence uint64) (*MessageInfo, error) {
	return r.get(ctx, sink.MessageQuery{Sequence: max(sequence, 1), NextBySubject: ">"})
}

// FirstSince returns the first message stored at or after a time of the server's clock, or nil if
// there is none. It requires nats-server 2.11.
func (r Reader) FirstSince(ctx context.Context, at time.Time) (*MessageInfo, error) {
	return r.get(ctx, sink.MessageQuery{StartTime: at, NextBySubject: ">"})
}

const (
	// minConsumerScan is the number of messages above which creating a consumer is faster than
	// requesting each message.
	minConsumerScan = 8

	// consumerIdleTimeout is how long Scan waits for a consumer's next message.
	consumerIdleTimeout = 3 * time.Second
)

var errConsumerRejected = errors.New("the server rejected the consumer")

// Scan calls visit, in order, with the messages from firstSeq through lastSeq that the stream still
// contains. It stops at the first error of visit and returns it.
//
// Scan uses a temporary consumer. Where the server rejects that, as on a work queue or at an
// account's consumer limit, it requests the messages one at a time.
//
// The consumer may read any replica. Scan gets the messages that this one is missing from the leader, but
// it may also visit some that the leader is missing; see [Reader.Holes].
func (r Reader) Scan(ctx context.Context, firstSeq, lastSeq uint64, visit func(*MessageInfo) error) error {
	nextSeq := max(firstSeq, 1)
	advance := func(m *MessageInfo) error {
		nextSeq = m.Sequence + 1
		if m.Sequence > lastSeq {
			return nil
		}

		return visit(m)
	}

	// Each round requests one message, which shows whether any are left, and then lets a consumer
	// read as many of the others as it can.
	useConsumer := true
	for nextSeq <= lastSeq {
		m, err := r.FirstFrom(ctx, nextSeq)
		if err != nil {
			return err
		}
		if m == nil {
			return nil
		}
		if err := advance(m); err != nil {
			return err
		}

		if !useConsumer || nextSeq+minConsumerScan > lastSeq {
			continue
		}

		err = r.consume(ctx, nextSeq, lastSeq, advance)
		if errors.Is(err, errConsumerRejected) {
			useConsumer = false
		} else if err != nil {
			return err
		}
	}

	return nil
}

// consume reads headers through a consumer. It may return before lastSeq without an error: a
// silent consumer does not reveal whether the messages are gone or the server is, but Scan's next
// request does.
func (r Reader) consume(ctx context.Context, firstSeq, lastSeq uint64, visit func(*MessageInfo) error) error {
	sub, err := retry(ctx, r.retrier, func() (*nats.Subscription, error) { return r.subscribe(firstSeq) })
	if _, rejected := errors.AsType[*jetstream.APIError](err); rejected {
		return errConsumerRejected
	}
	if err != nil {
		return err
	}
	defer sub.Unsubscribe() //nolint:errcheck // The server also deletes an inactive consumer.

	for nextSeq := firstSeq; ctx.Err() == nil; {
		msg, err := sub.NextMsg(consumerIdleTimeout)
		if err != nil {
			return nil // The consumer is silent, or has not survived an outage.
		}

		meta, err := msg.Metadata()
		if err != nil {
			return r.client.WrapError("read stream "+r.stream, err)
		}

		if err := r.requestEach(ctx, nextSeq, min(meta.Sequence.Stream-1, lastSeq), visit); err != nil {
			return err
		}
		if err := visit(newMessageInfo(meta.Sequence.Stream, msg.Subject, meta.Timestamp, msg.Header)); err != nil {
			return err
		}

		nextSeq = meta.Sequence.Stream + 1

		if meta.Sequence.Stream >= lastSeq || meta.NumPending == 0 {
			return nil
		}
	}

	return ctx.Err()
}

// requestEach visits the messages of a range that the stream's leader has.
func (r Reader) requestEach(ctx context.Context, firstSeq, lastSeq uint64, visit func(*MessageInfo) error) error {
	for nextSeq := firstSeq; nextSeq <= lastSeq; {
		m, err := r.FirstFrom(ctx, nextSeq)
		if err != nil || m == nil || m.Sequence > lastSeq {
			return err
		}

		if err := visit(m); err != nil {
			return err
		}

		nextSeq = m.Sequence + 1
	}

	return nil
}

// subscribe creates a temporary consumer of the headers from firstSeq on.
func (r Reader) subscribe(firstSeq uint64) (*nats.Subscription, error) {
	js := r.client.JetStream()

	// The legacy API's ordered consumer never mistakes a message's header for a server status.
	legacy, err := js.Conn().JetStream(nats.APIPrefix(js.Options().APIPrefix))
	if err != nil {
		return nil, r.client.WrapError("read stream "+r.stream, err)
	}

	sub, err := legacy.SubscribeSync(">",
		nats.BindStream(r.stream), nats.OrderedConsumer(), nats.HeadersOnly(), nats.StartSequence(firstSeq))

	// The legacy API has an error type of its own.
	if apiErr, ok := errors.AsType[*nats.APIError](err); ok {
		if apiErr.Code != statusUnavailable {
			return nil, errConsumerRejected
		}

		err = &jetstream.APIError{Code: apiErr.Code, ErrorCode: jetstream.ErrorCode(apiErr.ErrorCode), Description: apiErr.Description}
	}
	if err != nil {
		return nil, r.client.WrapError("read stream "+r.stream, err)
	}

	return sub, nil
}

// LastEvent returns the newest message of a source ("<system identifier>/<name>"), or nil. It
// considers only the stream's last message and the last one on the template's subjects.
func (c *Client) LastEvent(ctx context.Context, stream, source, template string) (*MessageInfo, error) {
	filters := append([]string{">"}, sink.SubjectsFor(template)...)

	for _, filter := range filters {
		m, err := c.Reader(stream).get(ctx, sink.MessageQuery{LastBySubject: filter})
		if err != nil {
			return nil, err
		}
		if m != nil && m.Source == source {
			return m, nil
		}
	}

	return nil, nil
}

func (r Reader) get(ctx context.Context, query sink.MessageQuery) (*MessageInfo, error) {
	m, err := r.rawMessage(ctx, query)
	if err != nil {
		return nil, err
	}
	if m == nil {
		return nil, nil
	}

	return newMessageInfo(m.Sequence, m.Subject, m.Time, m.Header), nil
}

func (r Reader) rawMessage(ctx context.Context, query sink.MessageQuery) (*jetstream.RawStreamMsg, error) {
	return retry(ctx, r.retrier, func() (*jetstream.RawStreamMsg, error) { return r.client.LeaderMessage(ctx, r.stream, query) })
}

// Attributes describe the event of a message. A field is empty if the event has no such value.
type Attributes struct {
	EventType     string `json:"eventType"`
	AggregateType string `json:"aggregateType"`
	AggregateID   string `json:"aggregateId"`
	OccurredAt    string `json:"occurredAt"`
}

// Attributes reads the attributes of an event from the headers of its message, or from its
// envelope. They are empty if there is no such message.
func (r Reader) Attributes(ctx context.Context, sequence uint64) (Attributes, error) {
	m, err := r.rawMessage(ctx, sink.MessageQuery{Sequence: sequence, WithBody: true})
	if err != nil || m == nil {
		return Attributes{}, err
	}

	attributes := Attributes{
		EventType:     m.Header.Get(wire.HeaderEventType),
		AggregateType: m.Header.Get(wire.HeaderAggregateType),
		AggregateID:   m.Header.Get(wire.HeaderAggregateID),
		OccurredAt:    m.Header.Get(wire.HeaderOccurredAt),
	}

	if m.Header.Get(wire.HeaderFormat) == wire.FormatEnvelope {
		_ = json.Unmarshal(m.Data, &attributes) // A malformed envelope has none.
	}

	return attributes, nil
}

// Holes returns the sequences after the oldest message that the stream's leader has no message for, in
// ascending order. A follower's copy may differ. [sink.StreamStatus.Holes] counts them at no cost.
func (r Reader) Holes(ctx context.Context) ([]uint64, error) {
	return retry(ctx, r.retrier, func() ([]uint64, error) { return r.requestHoles(ctx) })
}

func (r Reader) requestHoles(ctx context.Context) ([]uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, sink.RequestTimeout)
	defer cancel()

	handle, err := r.client.JetStream().Stream(ctx, r.stream)
	if err != nil {
		return nil, r.client.WrapError("read stream "+r.stream, err)
	}

	info, err := handle.Info(ctx, jetstream.WithDeletedDetails(true))
	if err != nil {
		return nil, r.client.WrapError("read stream "+r.stream, err)
	}

	return holesOf(info.State), nil
}

func holesOf(state jetstream.StreamState) []uint64 {
	if state.Msgs == 0 {
		return nil
	}

	listed := slices.DeleteFunc(state.Deleted, func(sequence uint64) bool { return sequence < state.FirstSeq })
	slices.Sort(listed)
	listed = slices.Compact(listed)

	// The server lists the holes within and between its message blocks, but not those after the last block.
	holes := listed
	for sequence := state.FirstSeq + state.Msgs + uint64(len(listed)); sequence <= state.LastSeq; sequence++ {
		holes = append(holes, sequence)
	}

	return holes
}
