package forwarder

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// simStream is a JetStream stream by its rules: message ids, expected last sequences, and batches that
// end at the first gap.
type simStream struct {
	w                        *world
	shared                   bool // others write into it too
	replicated               bool // a new leader may remember ids that were never stored
	allowsFast, allowsAtomic bool
	window                   time.Duration
	messages                 []jsadmin.MessageInfo
	ids                      map[string]time.Time
	ghosts                   map[string]bool // ids that are remembered and not stored
	has                      map[string]bool // event ids
	newest                   decode.Position
}

type verdict uint8

const (
	stored verdict = iota
	duplicate
	refused // something else than expected is in the stream
)

// store takes one message. expected is sink.AnySequence in a shared stream.
func (s *simStream) store(header map[string]string, expected uint64) verdict {
	id, eventID := header["Nats-Msg-Id"], header[wire.HeaderEventID]
	at, seen := s.ids[id]
	switch last := uint64(len(s.messages)); {
	case seen && time.Since(at) < s.window:
		return duplicate
	case expected != sink.AnySequence && expected != last:
		return refused
	}
	s.ids[id] = time.Now()
	s.add(jsadmin.MessageInfo{Source: header[wire.HeaderSource], Position: header[wire.HeaderPosition], EventID: eventID, MessageID: id})
	s.check(eventID, header[wire.HeaderPosition])
	return stored
}

func (s *simStream) add(m jsadmin.MessageInfo) {
	m.Sequence, m.StoredAt = uint64(len(s.messages)+1), time.Now()
	s.messages = append(s.messages, m)
}

// check holds the promises: in order, and once.
func (s *simStream) check(id, position string) {
	// In a shared stream, nothing stops a former leader's late message that no other leader has sent.
	if s.shared && (s.w.lost[id] || s.w.inGap[id]) {
		s.has[id] = true
		return
	}
	at, err := decode.ParsePosition(position)
	if err != nil || s.has[id] || at.Compare(s.newest) <= 0 {
		s.w.violate("event %s at %s is stored after the one at %s, stored before: %t", id, at, s.newest, s.has[id])
	}
	s.has[id], s.newest = true, at
}

// rollBack restarts the server without its newest messages, as after a power failure.
func (s *simStream) rollBack(keep int) {
	for _, m := range s.messages[keep:] {
		delete(s.ids, m.MessageID)
	}
	s.messages = s.messages[:keep]

	clear(s.has)
	clear(s.ghosts)
	s.newest = decode.Position{}
	for _, m := range s.messages {
		if m.EventID != "" {
			s.check(m.EventID, m.Position)
		}
	}

	for _, p := range s.w.processes {
		p.late = nil
		p.nats.disconnected = true
		p.nats.signal()
	}
}

// changeLeader drops what is on its way. The new leader may remember ids of messages that it does not have.
func (s *simStream) changeLeader() {
	for _, p := range s.w.processes {
		for _, m := range p.late {
			if s.replicated && s.w.rng.IntN(2) == 0 {
				s.ghosts[m[wire.HeaderEventID]] = true
			}
		}
		p.late = nil
	}
}

// simClient is the connection of one process.
type simClient struct {
	p       *process
	changed chan struct{}
	lastSeq uint64 // at the last Check

	// disconnected makes the next request fail, because the server has restarted.
	disconnected bool
}

func noAnswer() error {
	return &fault.Error{Class: fault.Transient, Code: fault.CodeNATSUnreachable, What: "NATS does not answer"}
}

func (c *simClient) do(work func(*simStream) error) error {
	return c.p.do(func() error {
		if c.p.natsAway || c.disconnected {
			c.disconnected = false
			return noAnswer()
		}
		return work(c.p.w.nats)
	})
}

func (c *simClient) Validate(m *sink.Message) *sink.Poison {
	if strings.HasSuffix(m.EventID, "large") {
		return &sink.Poison{Code: sink.PoisonTooLarge}
	}
	return nil
}

func (c *simClient) Mode(lastSeq uint64) sink.Mode {
	s := c.p.w.nats

	status := sink.StreamStatus{AllowBatched: s.allowsFast, AllowAtomic: s.allowsAtomic}
	if s.replicated {
		status.Replicas = 3
	}

	return status.Mode(lastSeq == sink.AnySequence)
}

func (c *simClient) MaxBatch(lastSeq uint64) int {
	if c.Mode(lastSeq) == sink.ModeSingle {
		return 1
	}

	return 10
}

// knows reports whether the stream would treat a message as a duplicate.
func (s *simStream) knows(m *sink.Message) bool {
	storedAt, seen := s.ids[m.ID()]

	return s.ghosts[m.EventID] || seen && time.Since(storedAt) < s.window
}

func (c *simClient) Changed() <-chan struct{} { return c.changed }
func (c *simClient) Close()                   {}

func (c *simClient) Probe(ctx context.Context) error {
	_, err := c.Check(ctx)
	return err
}

func (c *simClient) Check(context.Context) (status sink.StreamStatus, err error) {
	err = c.do(func(s *simStream) error {
		c.lastSeq = uint64(len(s.messages))
		status = sink.StreamStatus{Exists: true, Messages: c.lastSeq, LastSequence: c.lastSeq, Replicas: 1, DuplicateWindow: s.window}
		if s.replicated {
			status.Replicas = 3
		}
		return nil
	})
	return status, err
}

func (c *simClient) Status(ctx context.Context) (sink.StreamStatus, error) { return c.Check(ctx) }

func (c *simClient) FirstSince(context.Context, time.Time) (*jsadmin.MessageInfo, error) {
	return nil, errors.ErrUnsupported
}

func (c *simClient) Message(_ context.Context, sequence uint64) (m *jsadmin.MessageInfo, err error) {
	err = c.do(func(s *simStream) error {
		if sequence <= uint64(len(s.messages)) {
			m = new(s.messages[sequence-1])
		}
		return nil
	})
	return m, err
}

func (c *simClient) Scan(ctx context.Context, firstSeq, lastSeq uint64, visit func(*jsadmin.MessageInfo) error) error {
	for sequence := firstSeq; sequence <= lastSeq; sequence++ {
		m, err := c.Message(ctx, sequence)
		if err != nil || m == nil {
			return err
		}
		if err := visit(m); err != nil {
			return err
		}
	}
	return nil
}

// Publish stores messages, some of them, or none. What was not stored yet may be stored later, when nobody waits for it.
func (c *simClient) Publish(_ context.Context, messages []*sink.Message, lastSeq uint64) (sink.Ack, error) {
	for i, m := range messages {
		if why := c.Validate(m); why != nil && i == 0 {
			return sink.Ack{}, why
		} else if why != nil {
			messages = messages[:i]
			break
		}
	}
	ack := sink.Ack{Sent: len(messages)}
	simulate(time.Duration(rand.IntN(2000)) * time.Microsecond)
	faulty := false
	err := c.do(func(s *simStream) error {
		arrived := len(messages)
		faulty = s.w.faulty
		lost := faulty && s.w.rng.IntN(30) == 0
		if lost {
			arrived = s.w.rng.IntN(len(messages) + 1)
		}
		alone, shared := len(messages) == 1, lastSeq == sink.AnySequence
		if !alone && c.Mode(lastSeq) == sink.ModeAtomicBatch {
			if slices.ContainsFunc(messages, s.knows) {
				return sink.ErrResync
			}
			if arrived < len(messages) {
				arrived = 0
			}
		}
		defer func() {
			if ack.Sequence > 0 {
				ack.MessageID = s.messages[ack.Sequence-1].MessageID
			}
		}()
		for i, m := range messages[:arrived] {
			if s.ghosts[m.EventID] {
				if alone {
					delete(s.ghosts, m.EventID) // "the same id is being stored", until the leader knows better
					return sink.ErrResync
				}
				if shared {
					ack.Stored++ // skipped without a word
				}
				continue
			}
			expected := lastSeq
			if !shared {
				expected += uint64(i)
			}
			switch s.store(maps.Collect(m.Headers), expected) {
			case stored:
				ack.Stored = i + 1 // sink counts by the sequence, which includes late copies of those before
				ack.Sequence = uint64(len(s.messages))
			case duplicate: // in a stream of our own the next one fails, since this one takes no sequence
				if ack.Duplicate = alone; alone || shared {
					ack.Stored++
				}
				if alone {
					ack.Sequence = uint64(slices.IndexFunc(s.messages, func(stored jsadmin.MessageInfo) bool { return stored.MessageID == m.ID() }) + 1)
				}
			case refused:
				return sink.ErrResync
			}
		}
		if ack.Sequence == 0 {
			ack.Stored = 0
		}
		if !lost && ack.Stored < len(messages) {
			return sink.ErrResync
		}
		if lost {
			c.p.late, c.p.lateSeq = nil, lastSeq
			for _, m := range messages[arrived:] {
				c.p.late = append(c.p.late, maps.Collect(m.Headers))
			}
			if lastSeq != sink.AnySequence {
				c.p.lateSeq += uint64(arrived)
			}
			ack.Stored = 0
			return noAnswer()
		}
		return nil
	})
	if err != nil && ack.Stored == 0 && faulty {
		simulate(time.Duration(rand.IntN(5)) * time.Second) // it took time to find out
	}
	return ack, err
}
