package commands

import (
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestReplayRepublishesSelectedEventsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()
	o.Insert("a", 3)
	o.InsertTx("b", 3)
	o.Exec("UPDATE outbox SET occurred_at = '2020-01-01' WHERE aggregate_id = 'b' AND aggregate_version < 3")
	o.DeliverAll()

	rows := o.Rows()
	selections := []struct{ args, ids []string }{
		{args: []string{"--event-id", rows[4], "--event-id", rows[1]}, ids: []string{rows[1], rows[4]}},
		{args: []string{"--aggregate", "order/a"}, ids: rows[:3]},
		{args: []string{"--since", "2019-12-31", "--until", "2020-01-02"}, ids: rows[3:5]},
	}

	var want []string
	for _, s := range selections {
		args := append([]string{"replay"}, s.args...)

		got := e2e.DocumentOf[e2e.Replayed](o, e2e.ExitOK, append(args, "--dry-run")...)
		if got != (e2e.Replayed{Selected: len(s.ids)}) {
			t.Errorf("%v, dry run: %+v", args, got)
		}

		got = e2e.DocumentOf[e2e.Replayed](o, e2e.ExitOK, args...)
		if got != (e2e.Replayed{Selected: len(s.ids), Queued: len(s.ids)}) {
			t.Errorf("%v: %+v", args, got)
		}

		want = append(want, s.ids...)
	}

	o.DeliverAll()
	if got := o.Republished("replay"); !slices.Equal(got, want) {
		t.Errorf("republished %s, want %s", e2e.Summary(got), e2e.Summary(want))
	}

	// An unknown ID and conflicting selectors are rejected.
	o.Run("replay", "--event-id", "00000000-0000-4000-8000-000000000000").WaitExit(3, testenv.Timeout)
	o.Run("replay", "--since", "1h", "--aggregate", "order/a").WaitExit(2, testenv.Timeout)
}

func TestDeadLettersAreListedRetriedAndDiscarded(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const payload = `{"n": 1}`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()
	elsewhere := o.Stream + "_elsewhere"
	fixable := o.InsertEvent("1", payload, elsewhere)
	unfixable := o.InsertEvent("2", payload, "$SYS.x")
	o.Insert("a", 1)
	o.DeliverAllButDeadLetters()
	o.ExpectListedDeadLetters(fixable, unfixable)

	shown := e2e.DocumentOf[map[string]any](o, e2e.ExitOK, "dead-letter", "show", "--json", fixable)
	for key, want := range map[string]any{"payload": payload, "subject": elsewhere, "attempts": 1.0} {
		if shown[key] != want {
			t.Errorf("show: %s is %v, want %v", key, shown[key], want)
		}
	}

	// A retry fails as long as the stream does not include the subject.
	if got := e2e.DocumentOf[map[string]any](o, e2e.ExitOperator, "dead-letter", "retry", "--json", fixable); got["queued"] != 1.0 {
		t.Errorf("retry: %v, want 1 queued", got)
	}
	o.DeliverAllButDeadLetters()

	shown = e2e.DocumentOf[map[string]any](o, e2e.ExitOK, "dead-letter", "show", "--json", fixable)
	if shown["attempts"] != 2.0 || shown["resolved_at"] != nil {
		t.Errorf("show: %v, want an unresolved dead letter with 2 attempts", shown)
	}

	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = append(cfg.Subjects, elsewhere) })

	// One unknown ID fails the whole command, so the event is retried only once.
	o.Run("dead-letter", "retry", fixable, "4711").WaitExit(3, testenv.Timeout)
	o.Run("dead-letter", "retry", fixable).WaitExit(0, testenv.Timeout)
	o.DeliverAllButDeadLetters()
	if got := o.Republished("retry"); !slices.Equal(got, []string{fixable}) {
		t.Errorf("republished %v, want %s", got, fixable)
	}

	// Discarding requires confirmation and cannot be repeated.
	o.Run("dead-letter", "discard", "--all").WaitExit(2, testenv.Timeout)
	if got := e2e.DocumentOf[map[string]any](o, e2e.ExitOK, "dead-letter", "discard", "--all", "--yes"); got["discarded"] != 1.0 {
		t.Errorf("discard: %v, want 1 discarded", got)
	}
	o.ExpectListedDeadLetters()
	o.Run("dead-letter", "discard", unfixable, "--yes").WaitExit(3, testenv.Timeout)
}
