package forwarder

import (
	"context"
	"maps"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// simStream is a JetStream stream by its rules: message ids, expected last sequences, and batches that
// end at the first gap.
type simStream struct {
	w          *world
	shared     bool // others write into it too
	replicated bool // a new leader may remember ids that were never stored
	window     time.Duration
	messages   []sink.Scanned
	ids        map[string]time.Time
	ghosts     map[string]bool // ids that are remembered and not stored
	has        map[string]bool // event ids
	newest     decode.Position
}

type verdict uint8

const (
	stored verdict = iota
	duplicate
	refused // something else than expected is in the stream
)

// store takes one message. expected is sink.AnySequence in a shared stream.
func (s *simStream) store(header map[string]string, expected uint64) verdict {
	id, eventID := header["Nats-Msg-Id"], header[sink.HeaderEventID]
	at, seen := s.ids[id]
	switch last := uint64(len(s.messages)); {
	case seen && time.Since(at) < s.window:
		return duplicate
	case expected != sink.AnySequence && expected != last:
		return refused
	}
	s.ids[id] = time.Now()
	s.add(sink.Scanned{Source: header[sink.HeaderSource], Position: header[sink.HeaderPosition], EventID: eventID})
	s.check(eventID, header[sink.HeaderPosition])
	return stored
}

func (s *simStream) add(m sink.Scanned) {
	m.Sequence, m.StoredAt = uint64(len(s.messages)+1), time.Now()
	s.messages = append(s.messages, m)
}

// check holds the promises: in order, and once.
func (s *simStream) check(id, position string) {
	if s.shared && s.w.lost[id] { // a late message of a former primary: nothing stops it beside other writers
		return
	}
	at, err := decode.ParsePosition(position)
	if err != nil || s.has[id] || at.Compare(s.newest) <= 0 {
		s.w.t.Errorf("event %s at %s is stored after the one at %s, stored before: %t", id, at, s.newest, s.has[id])
	}
	s.has[id], s.newest = true, at
}

// changeLeader drops what is on its way. The new leader may remember ids of messages that it does not have.
func (s *simStream) changeLeader() {
	for _, p := range s.w.processes {
		for _, m := range p.late {
			if s.replicated && s.w.rng.IntN(2) == 0 {
				s.ghosts[m[sink.HeaderEventID]] = true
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
}

func noAnswer() error {
	return &fault.Error{Class: fault.Transient, Code: sink.CodeNoAnswer, What: "NATS does not answer"}
}

func (c *simClient) do(work func(*simStream) error) error {
	return c.p.do(func() error {
		if c.p.natsAway {
			return noAnswer()
		}
		return work(c.p.w.nats)
	})
}

func (c *simClient) NeverStores(m *sink.Message) *sink.Poison {
	if strings.HasSuffix(m.EventID, "large") {
		return &sink.Poison{Code: sink.PoisonTooLarge}
	}
	return nil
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
		status = sink.StreamStatus{Exists: true, Messages: c.lastSeq, LastSequence: c.lastSeq, Replicas: 1}
		if s.replicated {
			status.Replicas = 3
		}
		return nil
	})
	return status, err
}

func (c *simClient) Newest(
	_ context.Context, afterSeq uint64, since time.Time, isOurs func(string) (bool, error),
) (newest *sink.Scanned, err error) {
	err = c.do(func(s *simStream) error {
		for n := c.lastSeq; n > afterSeq && !s.messages[n-1].StoredAt.Before(since); n-- {
			if ours, err := isOurs(s.messages[n-1].Source); ours || err != nil {
				m := s.messages[n-1]
				newest = &m
				return err
			}
		}
		return nil
	})
	return newest, err
}

// Publish stores messages, some of them, or none. What was not stored yet may be stored later, when nobody waits for it.
func (c *simClient) Publish(_ context.Context, messages []*sink.Message, lastSeq uint64) (sink.Ack, error) {
	for i, m := range messages {
		if why := c.NeverStores(m); why != nil && i == 0 {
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
			case refused:
				return sink.ErrResync
			}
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
