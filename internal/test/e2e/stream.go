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

// ExpectAll checks that the stream holds each row exactly once, in ID order and with increasing
// positions. ID order equals commit order only if there is a single writer.
func (o *Outbox) ExpectAll() {
	o.TB.Helper()

	o.ExpectStored(o.Rows()...)
}

// ExpectStored checks that exactly these events were published, in this order.
func (o *Outbox) ExpectStored(ids ...string) {
	o.TB.Helper()

	o.WaitStored(len(ids))
	messages := o.Published()
	if got := originalIDs(messages); !slices.Equal(got, ids) {
		o.TB.Fatalf("stream holds %s, want %s", Summary(got), Summary(ids))
	}

	o.ExpectIncreasingPositions(messages)
}

// ExpectCommitOrder is like ExpectAll for concurrent writers, whose commits are not in ID order.
func (o *Outbox) ExpectCommitOrder() {
	o.TB.Helper()

	o.WaitConfirmed()
	messages := o.Published()
	o.ExpectIncreasingPositions(messages)
	o.ExpectEachRowInOrder(messages)
}

// ExpectEachRowInOrder checks that there is one message per row, and that each aggregate's versions
// are in order.
func (o *Outbox) ExpectEachRowInOrder(messages []testenv.Message) {
	o.TB.Helper()

	checkers := map[string]*drill.Checker{}
	for _, m := range messages {
		var event struct {
			AggregateID      string `json:"aggregateId"`
			AggregateVersion int64  `json:"aggregateVersion"`
		}
		if err := json.Unmarshal(m.Data, &event); err != nil {
			o.TB.Fatalf("message %d: %v", m.Sequence, err)
		}
		if checkers[event.AggregateID] == nil {
			checkers[event.AggregateID] = drill.NewChecker()
		}

		checkers[event.AggregateID].Add(event.AggregateVersion)
	}

	for aggregate, checker := range checkers {
		if found := checker.Findings(0); found != (drill.Findings{}) {
			o.TB.Errorf("aggregate %s: %s", aggregate, found)
		}
	}

	got := slices.Sorted(slices.Values(originalIDs(messages)))
	want := slices.Sorted(slices.Values(o.Rows()))
	if !slices.Equal(got, want) {
		o.TB.Fatalf("stream holds %s, want %s", Summary(got), Summary(want))
	}
}

func (o *Outbox) ExpectIncreasingPositions(messages []testenv.Message) {
	o.TB.Helper()

	last := map[string]decode.Position{}
	for _, m := range messages {
		p := Position(o.TB, m)
		source := m.Header.Get("Outbox-Source")
		if p.Compare(last[source]) <= 0 {
			o.TB.Fatalf("message %d has position %s, want one after %s", m.Sequence, p, last[source])
		}

		last[source] = p
	}
}

// ExpectSerialIDs checks that exactly the events with these serial IDs were published, in this order.
func (o *Outbox) ExpectSerialIDs(ids ...int) {
	o.TB.Helper()

	var want []string
	for _, id := range ids {
		want = append(want, fmt.Sprintf("%s/%d", o.Slot, id))
	}

	// The slot's position alone does not show that delivery is complete. If the table has been replaced, the slot
	// can pass the marker of WaitConfirmed before the leader has searched the new table for unpublished rows.
	o.WaitStored(len(want))
	o.WaitConfirmed()

	if got := QualifiedIDs(o.Published()); !slices.Equal(got, want) {
		o.TB.Fatalf("stream holds %q, want %q", got, want)
	}
}

// ExpectSubjects waits for delivery, and checks the subjects of all messages in the stream.
func (o *Outbox) ExpectSubjects(want ...string) {
	o.TB.Helper()

	o.DeliverAll()

	var got []string
	for _, m := range o.Stored() {
		got = append(got, m.Subject)
	}

	if !slices.Equal(got, want) {
		o.TB.Fatalf("the stream has the subjects %q, want %q", got, want)
	}
}

func ExpectIDs(tb testing.TB, got, want []string) {
	tb.Helper()

	if !slices.Equal(got, want) {
		tb.Fatalf("the stream contains %s, want %s", Summary(got), Summary(want))
	}
}

// WaitStored waits until the stream holds at least n messages.
func (o *Outbox) WaitStored(n int) {
	o.TB.Helper()

	js := testenv.JetStream(o.TB, o.NATSURL)
	testenv.Eventually(o.TB, 4*testenv.Timeout, func() error {
		state, err := o.State(js)
		if err == nil && state.Msgs < uint64(n) {
			err = fmt.Errorf("stream %s holds %d messages, want %d", o.Stream, state.Msgs, n)
		}
		return err
	})
}

// WaitMessageCount waits until the stream contains exactly n messages.
func (o *Outbox) WaitMessageCount(n int) {
	o.TB.Helper()

	js := testenv.JetStream(o.TB, o.NATSURL)

	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		state, err := o.State(js)
		if err == nil && state.Msgs != uint64(n) {
			return fmt.Errorf("the stream contains %d messages, want %d", state.Msgs, n)
		}
		return err
	})
}

// State returns the stream's state. It may fail while a cluster has no leader.
func (o *Outbox) State(js jetstream.JetStream) (jetstream.StreamState, error) {
	ctx, cancel := context.WithTimeout(o.TB.Context(), 5*time.Second)
	defer cancel()

	s, err := js.Stream(ctx, o.Stream)
	if err != nil {
		return jetstream.StreamState{}, err
	}

	return s.CachedInfo().State, nil
}

// Stored returns the stream's messages.
func (o *Outbox) Stored() []testenv.Message {
	o.TB.Helper()
	return testenv.DumpStream(o.TB, o.NATSURL, o.Stream)
}

// Published returns the messages of the stream that this outbox published.
func (o *Outbox) Published() []testenv.Message {
	o.TB.Helper()
	return slices.DeleteFunc(o.Stored(), func(m testenv.Message) bool { return m.Header.Get("Outbox-Source") == "" })
}

func (o *Outbox) PublishedIDs() (ids []string) {
	o.TB.Helper()

	for _, m := range o.Published() {
		ids = append(ids, m.Header.Get("Outbox-Event-Id"))
	}

	return ids
}

// Republished returns the IDs of the events that were republished for the given reason.
func (o *Outbox) Republished(reason string) (ids []string) {
	o.TB.Helper()

	for _, m := range o.Stored() {
		if m.Header.Get("Outbox-Republished") == reason {
			ids = append(ids, m.Header.Get("Outbox-Event-Id"))
		}
	}
	return ids
}

// WithRows returns the messages whose rows exist, which excludes transactions lost in a failover.
func (o *Outbox) WithRows(messages []testenv.Message) []testenv.Message {
	o.TB.Helper()

	rows := slices.Sorted(slices.Values(o.Rows()))

	return slices.DeleteFunc(slices.Clone(messages), func(m testenv.Message) bool {
		_, hasRow := slices.BinarySearch(rows, m.Header.Get("Outbox-Event-Id"))
		return !hasRow
	})
}

// IDsWithoutRows returns the event IDs of the messages that WithRows omits.
func (o *Outbox) IDsWithoutRows(messages []testenv.Message) (ids []string) {
	o.TB.Helper()

	rows := slices.Sorted(slices.Values(o.Rows()))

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
		if m.Header.Get("Outbox-Republished") == "recover" && ids[i] == BackfillID(m) {
			ids[i] = m.Header.Get("Outbox-Event-Id")
		}
	}

	return ids
}

func BackfillID(m testenv.Message) string {
	return m.Header.Get("Outbox-Event-Id") + "~" + m.Header.Get("Outbox-Position")
}

// QualifiedIDs returns the message IDs without their positions.
func QualifiedIDs(messages []testenv.Message) []string {
	ids := make([]string, len(messages))
	for i, m := range messages {
		ids[i], _, _ = strings.Cut(m.Header.Get(nats.MsgIdHdr), "~")
	}

	return ids
}

// Position parses a message's Outbox-Position header.
func Position(tb testing.TB, m testenv.Message) decode.Position {
	tb.Helper()

	p, err := decode.ParsePosition(m.Header.Get("Outbox-Position"))
	if err != nil {
		tb.Fatalf("message %d: %v", m.Sequence, err)
	}

	return p
}

// KeepOnly returns the elements of ids that are also in wanted.
func KeepOnly(ids, wanted []string) []string {
	return slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !slices.Contains(wanted, id) })
}

func Summary(ids []string) string {
	distinct := slices.Compact(slices.Sorted(slices.Values(ids)))
	return fmt.Sprintf("%d events (%d distinct) %v...", len(ids), len(distinct), ids[:min(len(ids), 12)])
}

func (o *Outbox) WaitLastSequence(want uint64) {
	o.TB.Helper()

	js := testenv.JetStream(o.TB, o.NATSURL)

	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		state, err := o.State(js)
		if err == nil && state.LastSeq != want {
			return fmt.Errorf("the last sequence is %d, want %d", state.LastSeq, want)
		}

		return err
	})
}
