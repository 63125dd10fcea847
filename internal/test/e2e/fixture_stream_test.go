package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/drill"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file reads the stream's messages, and compares them with the events that a test expects.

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

// expectSerialIDs checks that exactly the events with these serial IDs were published, in this order.
func (o *outbox) expectSerialIDs(ids ...int) {
	o.tb.Helper()

	var want []string
	for _, id := range ids {
		want = append(want, fmt.Sprintf("%s/%d", o.slot, id))
	}

	// The slot's position alone does not show that delivery is complete. If the table has been replaced, the slot
	// can pass the marker of waitConfirmed before the leader has searched the new table for unpublished rows.
	o.waitStored(len(want))
	o.waitConfirmed()

	if got := qualifiedIDs(o.published()); !slices.Equal(got, want) {
		o.tb.Fatalf("stream holds %q, want %q", got, want)
	}
}

// expectSubjects waits for delivery, and checks the subjects of all messages in the stream.
func (o *outbox) expectSubjects(want ...string) {
	o.tb.Helper()

	o.deliverAll()

	var got []string
	for _, m := range o.stored() {
		got = append(got, m.Subject)
	}

	if !slices.Equal(got, want) {
		o.tb.Fatalf("the stream has the subjects %q, want %q", got, want)
	}
}

func expectIDs(tb testing.TB, got, want []string) {
	tb.Helper()

	if !slices.Equal(got, want) {
		tb.Fatalf("the stream contains %s, want %s", summary(got), summary(want))
	}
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

// waitMessageCount waits until the stream contains exactly n messages.
func (o *outbox) waitMessageCount(n int) {
	o.tb.Helper()

	js := testenv.JetStream(o.tb, o.natsURL)

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		state, err := o.state(js)
		if err == nil && state.Msgs != uint64(n) {
			return fmt.Errorf("the stream contains %d messages, want %d", state.Msgs, n)
		}
		return err
	})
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

func (o *outbox) publishedIDs() (ids []string) {
	o.tb.Helper()

	for _, m := range o.published() {
		ids = append(ids, m.Header.Get("Outbox-Event-Id"))
	}

	return ids
}

// republished returns the IDs of the events that were republished for the given reason.
func (o *outbox) republished(reason string) (ids []string) {
	o.tb.Helper()

	for _, m := range o.stored() {
		if m.Header.Get("Outbox-Republished") == reason {
			ids = append(ids, m.Header.Get("Outbox-Event-Id"))
		}
	}
	return ids
}

// withRows returns the messages whose rows exist, which excludes transactions lost in a failover.
func (o *outbox) withRows(messages []testenv.Message) []testenv.Message {
	o.tb.Helper()

	rows := slices.Sorted(slices.Values(o.rows()))

	return slices.DeleteFunc(slices.Clone(messages), func(m testenv.Message) bool {
		_, hasRow := slices.BinarySearch(rows, m.Header.Get("Outbox-Event-Id"))
		return !hasRow
	})
}

// idsWithoutRows returns the event IDs of the messages that withRows omits.
func (o *outbox) idsWithoutRows(messages []testenv.Message) (ids []string) {
	o.tb.Helper()

	rows := slices.Sorted(slices.Values(o.rows()))

	for _, m := range messages {
		id := m.Header.Get("Outbox-Event-Id")
		if _, hasRow := slices.BinarySearch(rows, id); !hasRow {
			ids = append(ids, id)
		}
	}

	return ids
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

// qualifiedIDs returns the message IDs without their positions.
func qualifiedIDs(messages []testenv.Message) []string {
	ids := make([]string, len(messages))
	for i, m := range messages {
		ids[i], _, _ = strings.Cut(m.Header.Get(nats.MsgIdHdr), "~")
	}

	return ids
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

// keepOnly returns the elements of ids that are also in wanted.
func keepOnly(ids, wanted []string) []string {
	return slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !slices.Contains(wanted, id) })
}

func summary(ids []string) string {
	distinct := slices.Compact(slices.Sorted(slices.Values(ids)))
	return fmt.Sprintf("%d events (%d distinct) %v...", len(ids), len(distinct), ids[:min(len(ids), 12)])
}
