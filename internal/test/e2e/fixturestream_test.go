package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/drill"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// stored returns the stream's messages.
func (o *outbox) stored() []testenv.Message {
	o.tb.Helper()
	return testenv.DumpStream(o.tb, o.natsURL, o.stream)
}

// published returns the messages of the stream that this outbox published.
func (o *outbox) published() []testenv.Message {
	o.tb.Helper()
	return slices.DeleteFunc(o.stored(), func(m testenv.Message) bool { return m.Header.Get("Outbox-Source") == "" })
}

// state returns the stream's state. It may fail while a cluster has no leader.
func (o *outbox) state(js jetstream.JetStream) (jetstream.StreamState, error) {
	ctx, cancel := context.WithTimeout(o.tb.Context(), 5*time.Second)
	defer cancel()

	s, err := js.Stream(ctx, o.stream)
	if err != nil {
		return jetstream.StreamState{}, err
	}

	return s.CachedInfo().State, nil
}

// waitStored waits until the stream holds at least n messages.
func (o *outbox) waitStored(n int) {
	o.tb.Helper()

	js := testenv.JetStream(o.tb, o.natsURL)
	testenv.Eventually(o.tb, 4*testenv.Timeout, func() error {
		state, err := o.state(js)
		if err == nil && state.Msgs < uint64(n) {
			err = fmt.Errorf("stream %s holds %d messages, want %d", o.stream, state.Msgs, n)
		}
		return err
	})
}

// expectAll checks that the stream holds each row exactly once, in ID order and with increasing
// positions. ID order equals commit order only if there is a single writer.
func (o *outbox) expectAll() {
	o.tb.Helper()

	o.expectStored(o.rows()...)
}

// expectStored checks that exactly these events were published, in this order.
func (o *outbox) expectStored(ids ...string) {
	o.tb.Helper()

	o.waitStored(len(ids))
	messages := o.published()
	if got := originalIDs(messages); !slices.Equal(got, ids) {
		o.tb.Fatalf("stream holds %s, want %s", summary(got), summary(ids))
	}

	o.expectIncreasingPositions(messages)
}

// originalIDs returns the message IDs, without the position that a backfill appends to a UUID.
func originalIDs(messages []testenv.Message) []string {
	ids := testenv.MessageIDs(messages)

	for i, m := range messages {
		if m.Header.Get("Outbox-Republished") == "recover" && ids[i] == backfillID(m) {
			ids[i] = m.Header.Get("Outbox-Event-Id")
		}
	}

	return ids
}

func backfillID(m testenv.Message) string {
	return m.Header.Get("Outbox-Event-Id") + "~" + m.Header.Get("Outbox-Position")
}

// expectCommitOrder is like expectAll for concurrent writers, whose commits are not in ID order.
func (o *outbox) expectCommitOrder() {
	o.tb.Helper()

	o.waitConfirmed()
	messages := o.published()
	o.expectIncreasingPositions(messages)
	o.expectEachRowInOrder(messages)
}

// expectEachRowInOrder checks that there is one message per row, and that each aggregate's versions
// are in order.
func (o *outbox) expectEachRowInOrder(messages []testenv.Message) {
	o.tb.Helper()

	checkers := map[string]*drill.Checker{}
	for _, m := range messages {
		var event struct {
			AggregateID      string `json:"aggregateId"`
			AggregateVersion int64  `json:"aggregateVersion"`
		}
		if err := json.Unmarshal(m.Data, &event); err != nil {
			o.tb.Fatalf("message %d: %v", m.Sequence, err)
		}
		if checkers[event.AggregateID] == nil {
			checkers[event.AggregateID] = drill.NewChecker()
		}

		checkers[event.AggregateID].Add(event.AggregateVersion)
	}

	for aggregate, checker := range checkers {
		if found := checker.Findings(0); found != (drill.Findings{}) {
			o.tb.Errorf("aggregate %s: %s", aggregate, found)
		}
	}

	got := slices.Sorted(slices.Values(originalIDs(messages)))
	want := slices.Sorted(slices.Values(o.rows()))
	if !slices.Equal(got, want) {
		o.tb.Fatalf("stream holds %s, want %s", summary(got), summary(want))
	}
}

func (o *outbox) expectIncreasingPositions(messages []testenv.Message) {
	o.tb.Helper()

	last := map[string]decode.Position{}
	for _, m := range messages {
		p := position(o.tb, m)
		source := m.Header.Get("Outbox-Source")
		if p.Compare(last[source]) <= 0 {
			o.tb.Fatalf("message %d has position %s, want one after %s", m.Sequence, p, last[source])
		}

		last[source] = p
	}
}

// position parses a message's Outbox-Position header.
func position(tb testing.TB, m testenv.Message) decode.Position {
	tb.Helper()

	p, err := decode.ParsePosition(m.Header.Get("Outbox-Position"))
	if err != nil {
		tb.Fatalf("message %d: %v", m.Sequence, err)
	}

	return p
}

func summary(ids []string) string {
	distinct := slices.Compact(slices.Sorted(slices.Values(ids)))
	return fmt.Sprintf("%d events (%d distinct) %v...", len(ids), len(distinct), ids[:min(len(ids), 12)])
}

// updateStream changes the stream's configuration.
func (o *outbox) updateStream(change func(*jetstream.StreamConfig)) {
	o.tb.Helper()

	js := testenv.JetStream(o.tb, o.natsURL)
	cfg := o.streamConfig(js)
	change(&cfg)

	if _, err := js.UpdateStream(testenv.Context(o.tb, testenv.Timeout), cfg); err != nil {
		o.tb.Fatal(err)
	}
}

func (o *outbox) streamConfig(js jetstream.JetStream) jetstream.StreamConfig {
	o.tb.Helper()

	s, err := js.Stream(testenv.Context(o.tb, testenv.Timeout), o.stream)
	if err != nil {
		o.tb.Fatal(err)
	}

	return s.CachedInfo().Config
}

// recreateStream deletes the stream and recreates it with a modified configuration.
func (o *outbox) recreateStream(change func(*jetstream.StreamConfig)) {
	o.tb.Helper()

	js := testenv.JetStream(o.tb, o.natsURL)
	cfg := o.streamConfig(js)
	testenv.DeleteStream(o.tb, js, o.stream)
	change(&cfg)
	testenv.Eventually(o.tb, 2*testenv.Timeout, func() error {
		ctx, cancel := context.WithTimeout(o.tb.Context(), 5*time.Second) // A leaderless cluster never responds.
		defer cancel()
		_, err := js.CreateStream(ctx, cfg)
		return err
	})
}

// shortWindow sets the shortest duplicate window that nats-server accepts, so that deduplication
// cannot hide a repeated publish.
func shortWindow(cfg *jetstream.StreamConfig) { cfg.Duplicates = 100 * time.Millisecond }

// rejectAfter makes the stream accept n messages and reject the rest.
func rejectAfter(n int64) func(*jetstream.StreamConfig) {
	return func(cfg *jetstream.StreamConfig) {
		cfg.Discard = jetstream.DiscardNew
		cfg.MaxMsgs = n
	}
}
