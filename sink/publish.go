package sink

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/nats-io/nats.go"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// AnySequence replaces the expected last sequence in a stream that has other publishers.
const AnySequence = math.MaxUint64

// ErrResync means that the outcome of a publish is unknown, or that the stream does not end where
// expected. The caller has to read the stream's newest messages before it continues.
var ErrResync error = &fault.Error{
	Class: fault.Transient,
	Code:  "stream-resync",
	What:  "NATS: the stream has other messages than expected",
}

// Ack is the outcome of [Stream.Publish].
type Ack struct {
	// Sent and Stored count messages from the first one on. Stored includes duplicates.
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

// Mode returns the mode in which a backlog is published at present.
func (s *Stream) Mode(lastSeq uint64) Mode {
	if s.tuner.diskIsSlow(s.status) {
		return ModeAtomicBatch
	}

	return s.status.Mode(lastSeq == AnySequence)
}

// MaxBatch returns the most messages that the next Publish would send.
func (s *Stream) MaxBatch(lastSeq uint64) int {
	_, size := s.tuner.choose(s.status, lastSeq == AnySequence, math.MaxInt)

	return size
}

// Publish sends a prefix of the messages, which must not be empty, and waits for the final
// acknowledgement. The caller passes those that were not stored again. The error is a *[Poison] if
// the first message can never be stored.
//
// Unless lastSeq is [AnySequence], the messages are stored only directly after that sequence.
func (s *Stream) Publish(ctx context.Context, messages []*Message, lastSeq uint64) (Ack, error) {
	// The stream may have been reconfigured for this very message.
	if s.NeverStores(messages[0]) != nil {
		if _, err := s.Check(ctx); err != nil {
			return Ack{}, err
		}
		if poison := s.NeverStores(messages[0]); poison != nil {
			return Ack{}, poison
		}
	}

	b := s.newBatch(messages, lastSeq)
	ack := Ack{Sent: len(b.messages)}

	startedAt := time.Now()
	response, err := s.exchange(ctx, b)
	duration := time.Since(startedAt)

	if err == nil {
		ack, err = s.interpret(ctx, b, response)
	}

	s.tuner.observe(s.status, batchResult{
		mode:     b.mode,
		messages: ack.Sent,
		bytes:    b.bytes,
		duration: duration,
		stored:   ack.Stored == ack.Sent,
	})

	return ack, err
}

// newBatch returns the longest prefix of the messages that can be sent together.
func (s *Stream) newBatch(messages []*Message, lastSeq uint64) batch {
	mode, limit := s.tuner.choose(s.status, lastSeq == AnySequence, len(messages))
	maxSize := s.maxMessageSize()

	b := batch{mode: mode, messages: messages[:1], stream: s.cfg.Name, lastSeq: lastSeq}

	for i, m := range messages[:limit] {
		size := m.wireSize(s.cfg.Name)

		// A message that leaves no space for the batch headers is published on its own.
		exceedsAtomic := size+atomicHeaderBytes > maxSize || b.bytes+size > maxAtomicBytes
		if mode == ModeAtomicBatch && exceedsAtomic {
			break
		}
		if size > maxSize || !s.status.covers(m.Subject) {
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
func (s *Stream) interpret(ctx context.Context, b batch, r response) (Ack, error) {
	ack := Ack{Sent: len(b.messages)}

	if r.Error.Code != 0 {
		return ack, s.rejection(b, r.Error.Code)
	}

	// An acknowledgement without a sequence settles nothing. A replicated stream on nats-server 2.10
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
		// Count would include skipped duplicates, but those take no sequence.
		ack.Stored = min(int(r.Sequence-b.lastSeq), ack.Sent)
	}

	if ack.Stored == 0 {
		return ack, ErrResync
	}

	ack.Sequence = r.Sequence
	ack.MessageID = b.messages[ack.Stored-1].ID()

	// Without expected sequences, the last messages of a fast batch may have been skipped as duplicates.
	if b.mode == ModeFastBatch && b.lastSeq == AnySequence {
		last, err := s.Message(ctx, r.Sequence)
		if err != nil {
			return Ack{Sent: ack.Sent}, err
		}
		if last != nil {
			ack.MessageID = last.MessageID
		}
	}

	if ack.Stored < ack.Sent {
		return ack, ErrResync
	}

	return ack, nil
}

// JetStream's error codes for atomic batches of which nothing was stored.
const (
	codeAtomicIncomplete = 10176
	codeAtomicTooLarge   = 10199
	codeAtomicDuplicate  = 10201
)

// rejection returns the error for a JetStream error code, or nil if a smaller batch can follow at
// once. Only the rejection of a single message can be attributed to that message.
func (s *Stream) rejection(b batch, code int) error {
	switch code {
	case codeAtomicIncomplete, codeAtomicTooLarge, codeAtomicDuplicate:
		if b.mode == ModeAtomicBatch {
			return nil
		}
	}

	policy := fault.JetStreamPolicy(code)
	if b.mode != ModeSingle || policy.Resync {
		return ErrResync
	}

	reason := fmt.Sprintf("NATS: stream %q refused a message with error %d: %s", s.cfg.Name, code, policy.Title)
	if policy.Class == fault.Poison {
		return &Poison{Code: PoisonRefused, Subject: b.messages[0].Subject, Reason: reason}
	}

	return &fault.Error{
		Class: policy.Class,
		Code:  "stream-rejected",
		What:  reason,
		Hint:  strings.ReplaceAll(policy.Hint, "STREAM", s.cfg.Name),
	}
}

// sendError classifies an error of nats.go. Whatever the client rejects about a message is poison.
func sendError(b batch, err error) error {
	isInvalid := errors.Is(err, nats.ErrBadHeaderMsg) || errors.Is(err, nats.ErrBadSubject) || errors.Is(err, nats.ErrMaxPayload)

	switch {
	case !isInvalid:
		return noAnswer("%w", err)
	case b.mode != ModeSingle:
		return ErrResync
	default:
		return &Poison{Code: PoisonRefused, Subject: b.messages[0].Subject, Reason: "the NATS client rejected the message: " + err.Error()}
	}
}

// NeverStores returns why the server or the stream, as of the last Check, cannot store a message.
// It returns nil if they can.
func (s *Stream) NeverStores(m *Message) *Poison {
	if size, maxSize := m.wireSize(s.cfg.Name), s.maxMessageSize(); size > maxSize {
		reason := fmt.Sprintf("%d bytes with headers, server and stream %q take %d", size, s.cfg.Name, maxSize)

		return &Poison{Code: PoisonTooLarge, Subject: m.Subject, Reason: reason}
	}

	if !s.status.covers(m.Subject) {
		reason := fmt.Sprintf("stream %q has no subject that covers %q", s.cfg.Name, m.Subject)

		return &Poison{Code: PoisonSubjectUncover, Subject: m.Subject, Reason: reason}
	}

	return nil
}

// maxMessageSize returns the limit in bytes, including headers.
func (s *Stream) maxMessageSize() int {
	limit := int(s.client.nc.MaxPayload())

	if s.status.MaxMsgSize > 0 {
		limit = min(limit, int(s.status.MaxMsgSize))
	}

	// A message that exceeds the stream's capacity is acknowledged and then discarded.
	if s.status.Discard == discardOld && s.status.MaxBytes > 0 {
		limit = min(limit, int(s.status.MaxBytes))
	}

	return limit
}
