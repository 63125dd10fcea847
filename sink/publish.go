package sink

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// AnySequence is passed to [Publisher.Publish] as lastSeq to disable the sequence check, which is
// necessary if the stream has other publishers.
const AnySequence = math.MaxUint64

// Ack is the outcome of [Publisher.Publish].
type Ack struct {
	// The first Sent messages were sent, and the first Stored of them are in the stream. Stored
	// includes duplicates.
	Sent   int
	Stored int

	// Duplicate means that a single message was sent, and that the stream already had its ID.
	Duplicate bool

	// Sequence and MessageID identify the last message stored, or the original of a duplicate.
	Sequence  uint64
	MessageID string
}

// maxAtomicBytes limits what the server has to stage before it gives any sign of progress.
const maxAtomicBytes = 8 << 20

// Mode returns the mode in which [Publisher.Publish] would send a backlog if it were called with
// lastSeq.
func (p *Publisher) Mode(lastSeq uint64) Mode {
	if p.tuner.diskIsSlow(p.status) {
		return ModeAtomicBatch
	}

	return p.status.Mode(lastSeq == AnySequence)
}

// MaxBatch returns the maximum number of messages that [Publisher.Publish] would send if it were
// called with lastSeq.
func (p *Publisher) MaxBatch(lastSeq uint64) int {
	_, size := p.tuner.choose(p.status, lastSeq == AnySequence, math.MaxInt)

	return size
}

// Publish sends a prefix of the messages and blocks until the final acknowledgement, or until the
// stream has been silent for AckTimeout. The caller passes the messages that were not stored to a
// later call. Unless lastSeq is [AnySequence], the messages are stored only directly after that
// sequence.
//
// The Ack is valid even with an error, which is one of:
//   - *[Poison]: the first message can never be stored.
//   - [ErrResync] or *[Error]: more messages may have been stored than the Ack reports.
//   - Any other: the stream does not accept messages at present.
func (p *Publisher) Publish(ctx context.Context, messages []*Message, lastSeq uint64) (Ack, error) {
	if len(messages) == 0 {
		return Ack{}, nil
	}

	// The stream may have been reconfigured for this very message.
	if p.Validate(messages[0]) != nil {
		if _, err := p.Check(ctx); err != nil {
			return Ack{}, err
		}
		if poison := p.Validate(messages[0]); poison != nil {
			return Ack{}, poison
		}
	}

	b := p.newBatch(ctx, messages, lastSeq)
	ack := Ack{Sent: len(b.messages)}

	startedAt := time.Now()
	response, err := p.exchange(ctx, b)
	duration := time.Since(startedAt)

	if err == nil {
		ack, err = p.interpret(ctx, b, response)
	}

	p.tuner.observe(p.status, batchResult{
		mode:     b.mode,
		messages: ack.Sent,
		bytes:    b.bytes,
		duration: duration,
		stored:   ack.Stored == ack.Sent,
	})

	return ack, err
}

// newBatch returns the longest prefix of the messages that can be sent together.
func (p *Publisher) newBatch(ctx context.Context, messages []*Message, lastSeq uint64) batch {
	mode, limit := p.tuner.choose(p.status, lastSeq == AnySequence, len(messages))
	maxSize := p.maxMessageSize()

	maxBytes := maxAtomicBytes
	if mode == ModeAtomicBatch && limit > 1 {
		maxBytes = p.atomicByteLimit(ctx)
	}

	b := batch{mode: mode, messages: messages[:1], stream: p.cfg.Stream, lastSeq: lastSeq}

	for i, m := range messages[:limit] {
		size := m.wireSize(p.cfg.Stream)

		// A message that leaves no space for the batch headers is published on its own.
		exceedsAtomic := size+atomicHeaderBytes > maxSize || b.bytes+size > maxBytes
		if mode == ModeAtomicBatch && exceedsAtomic {
			break
		}
		if size > maxSize || !p.status.covers(m.Subject) {
			break
		}

		b.messages = messages[:i+1]
		b.bytes += size
	}

	if len(b.messages) == 1 {
		b.mode = ModeSingle
	}

	return b
}

// interpret determines from the final response which messages are known to be stored.
func (p *Publisher) interpret(ctx context.Context, b batch, r response) (Ack, error) {
	ack := Ack{Sent: len(b.messages)}

	if r.Error.ErrorCode != 0 {
		return ack, p.rejection(b, r.Error)
	}

	// An acknowledgement without a sequence proves nothing. A replicated stream on nats-server 2.10
	// reports a duplicate in that way for an ID that it has seen but never stored.
	if r.Type != "" || r.Sequence == 0 {
		return ack, ErrResync
	}

	switch {
	case b.mode == ModeSingle:
		ack.Stored = 1
		ack.Duplicate = r.Duplicate
	case r.Duplicate:
		return ack, ErrResync
	case b.lastSeq == AnySequence:
		ack.Stored = min(int(r.Count), ack.Sent)
	case r.Sequence > b.lastSeq:
		// Count would include dropped duplicates, but those take no sequence.
		ack.Stored = min(int(r.Sequence-b.lastSeq), ack.Sent)
	}

	if ack.Stored == 0 {
		return ack, ErrResync
	}

	// What remains of an atomic batch that exceeded a storage quota need not be a prefix.
	if b.mode == ModeAtomicBatch && ack.Stored < ack.Sent {
		return Ack{Sent: ack.Sent}, ErrResync
	}

	ack.Sequence = r.Sequence
	ack.MessageID = b.messages[ack.Stored-1].id()

	// Without expected sequences, the last messages of a fast batch may have been dropped as duplicates.
	if b.mode == ModeFastBatch && b.lastSeq == AnySequence {
		last, err := p.client.LeaderMessage(ctx, p.cfg.Stream, MessageQuery{Sequence: r.Sequence})
		if err != nil {
			return Ack{Sent: ack.Sent}, err
		}
		if last != nil {
			ack.MessageID = last.Header.Get(wire.HeaderMsgID)
		}
	}

	if ack.Stored < ack.Sent {
		return ack, ErrResync
	}

	return ack, nil
}

// JetStream error codes that nats.go has no constants for.
const (
	codeHeadersTooLarge     jetstream.ErrorCode = 10097
	codeDuplicateInProgress jetstream.ErrorCode = 10158
	codeAtomicIncomplete    jetstream.ErrorCode = 10176
	codeAtomicTooLarge      jetstream.ErrorCode = 10199
	codeAtomicDuplicate     jetstream.ErrorCode = 10201
	codeFastBatchDisabled   jetstream.ErrorCode = 10205
	codeFastBatchUnknown    jetstream.ErrorCode = 10208
)

// rejection returns the error for a rejected batch, or nil if a smaller one can follow at once.
func (p *Publisher) rejection(b batch, cause jetstream.APIError) error {
	code := cause.ErrorCode

	storedNothing := code == codeAtomicIncomplete || code == codeAtomicTooLarge || code == codeAtomicDuplicate
	if b.mode == ModeAtomicBatch && storedNothing {
		return nil
	}

	// Only the rejection of a single message can be attributed to that message.
	if b.mode != ModeSingle {
		return ErrResync
	}

	err := &publishError{Stream: p.cfg.Stream, Code: code, Description: cause.Description}

	switch code {
	case jetstream.JSErrCodeStreamWrongLastSequence, codeDuplicateInProgress, codeFastBatchDisabled, codeFastBatchUnknown:
		return ErrResync
	case jetstream.JSErrCodeStreamMessageExceedsMaximum, codeHeadersTooLarge:
		return &Poison{Code: PoisonRejected, Subject: b.messages[0].Subject, Reason: err.Error()}
	default:
		return err
	}
}

// sendError classifies an error of nats.go. Whatever the client rejects about a message is poison.
func sendError(b batch, err error) error {
	isInvalid := errors.Is(err, nats.ErrBadHeaderMsg) ||
		errors.Is(err, nats.ErrBadSubject) ||
		errors.Is(err, nats.ErrMaxPayload)

	switch {
	case !isInvalid:
		return unreachable("publish", err)
	case b.mode != ModeSingle:
		return ErrResync
	default:
		reason := "the NATS client rejected the message: " + err.Error()

		return &Poison{Code: PoisonRejected, Subject: b.messages[0].Subject, Reason: reason}
	}
}

// Validate returns why the server or the stream, as of the last Check, cannot store a message.
// It returns nil if they can.
func (p *Publisher) Validate(m *Message) *Poison {
	size := m.wireSize(p.cfg.Stream)
	if maxSize := p.maxMessageSize(); size > maxSize {
		reason := fmt.Sprintf("%d bytes with headers, but the limit of server and stream %q is %d", size, p.cfg.Stream, maxSize)

		return &Poison{Code: PoisonTooLarge, Subject: m.Subject, Reason: reason}
	}

	if !p.status.covers(m.Subject) {
		reason := fmt.Sprintf("stream %q has no subject that covers %q", p.cfg.Stream, m.Subject)

		return &Poison{Code: PoisonSubjectNotInStream, Subject: m.Subject, Reason: reason}
	}

	return nil
}

// maxMessageSize returns the limit in bytes, including headers.
func (p *Publisher) maxMessageSize() int {
	limit := int(p.client.nc.MaxPayload())

	if p.status.MaxMsgSize > 0 {
		limit = min(limit, int(p.status.MaxMsgSize))
	}

	// A message that exceeds the stream's capacity is acknowledged and then discarded.
	if p.status.Discard == discardOld && p.status.MaxBytes > 0 {
		limit = min(limit, int(p.status.MaxBytes))
	}

	return limit
}
