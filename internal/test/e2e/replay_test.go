package e2e

import (
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestReplayRepublishesSelectedEventsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()
	o.insert("a", 3)
	o.insertTx("b", 3)
	o.exec("UPDATE outbox SET occurred_at = '2020-01-01' WHERE aggregate_id = 'b' AND aggregate_version < 3")
	o.deliverAll()

	rows := o.rows()
	selections := []struct{ args, ids []string }{
		{args: []string{"--event-id", rows[4], "--event-id", rows[1]}, ids: []string{rows[1], rows[4]}},
		{args: []string{"--aggregate", "order/a"}, ids: rows[:3]},
		{args: []string{"--since", "2019-12-31", "--until", "2020-01-02"}, ids: rows[3:5]},
	}

	var want []string
	for _, s := range selections {
		args := append([]string{"replay"}, s.args...)

		got := documentOf[replayed](o, exitOK, append(args, "--dry-run")...)
		if got != (replayed{Selected: len(s.ids)}) {
			t.Errorf("%v, dry run: %+v", args, got)
		}

		got = documentOf[replayed](o, exitOK, args...)
		if got != (replayed{Selected: len(s.ids), Queued: len(s.ids)}) {
			t.Errorf("%v: %+v", args, got)
		}

		want = append(want, s.ids...)
	}

	o.deliverAll()
	if got := o.republished("replay"); !slices.Equal(got, want) {
		t.Errorf("republished %s, want %s", summary(got), summary(want))
	}

	// An unknown ID and conflicting selectors are rejected.
	o.run("replay", "--event-id", "00000000-0000-4000-8000-000000000000").WaitExit(3, testenv.Timeout)
	o.run("replay", "--since", "1h", "--aggregate", "order/a").WaitExit(2, testenv.Timeout)
}

func TestDeadLettersAreListedRetriedAndDiscarded(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const payload = `{"n": 1}`

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()
	elsewhere := o.stream + "_elsewhere"
	fixable := o.insertEvent("1", payload, elsewhere)
	unfixable := o.insertEvent("2", payload, "$SYS.x")
	o.insert("a", 1)
	o.deliverAllButDeadLetters()
	o.expectListedDeadLetters(fixable, unfixable)

	shown := documentOf[map[string]any](o, exitOK, "dead-letter", "show", "--json", fixable)
	for key, want := range map[string]any{"payload": payload, "subject": elsewhere, "attempts": 1.0} {
		if shown[key] != want {
			t.Errorf("show: %s is %v, want %v", key, shown[key], want)
		}
	}

	// A retry fails as long as the stream does not include the subject.
	if got := documentOf[map[string]any](o, exitOperator, "dead-letter", "retry", "--json", fixable); got["queued"] != 1.0 {
		t.Errorf("retry: %v, want 1 queued", got)
	}
	o.deliverAllButDeadLetters()

	shown = documentOf[map[string]any](o, exitOK, "dead-letter", "show", "--json", fixable)
	if shown["attempts"] != 2.0 || shown["resolved_at"] != nil {
		t.Errorf("show: %v, want an unresolved dead letter with 2 attempts", shown)
	}

	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = append(cfg.Subjects, elsewhere) })

	// One unknown ID fails the whole command, so the event is retried only once.
	o.run("dead-letter", "retry", fixable, "4711").WaitExit(3, testenv.Timeout)
	o.run("dead-letter", "retry", fixable).WaitExit(0, testenv.Timeout)
	o.deliverAllButDeadLetters()
	if got := o.republished("retry"); !slices.Equal(got, []string{fixable}) {
		t.Errorf("republished %v, want %s", got, fixable)
	}

	// Discarding requires confirmation and cannot be repeated.
	o.run("dead-letter", "discard", "--all").WaitExit(2, testenv.Timeout)
	if got := documentOf[map[string]any](o, exitOK, "dead-letter", "discard", "--all", "--yes"); got["discarded"] != 1.0 {
		t.Errorf("discard: %v, want 1 discarded", got)
	}
	o.expectListedDeadLetters()
	o.run("dead-letter", "discard", unfixable, "--yes").WaitExit(3, testenv.Timeout)
}
