package delivery

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// This file tests the refusals that only the NATS server can make. Each must stop only one aggregate.

func TestDeniedSubjectStopsOnlyItsAggregate(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, mode := range []sink.Mode{sink.ModeFastBatch, sink.ModeAtomicBatch} {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()

			o := e2e.NewSteadyOutbox(t)
			o.UpdateStream(e2e.OnlyMode(mode))
			o.DenyPublish(o.Stream + ".billing.>")

			// The backlog puts the denied events in the middle and at the end of a batch.
			o.InsertTx("before", 50)
			first := o.InsertEvent("a", "{}", o.Stream+`.billing."é"`)
			insertUnversioned(o.Outbox, "a", 1)
			o.InsertTx("after", 300)
			last := o.InsertEvent("b", "{}", o.Stream+".billing.x")

			o.StartStreaming()
			o.DeliverAllButDeadLetters()
			o.ExpectListedDeadLetters(first, last)
			o.ExpectOutput("subject-denied", "dead-letter", "list")

			flowing := slices.Concat(o.IDsOf("before"), o.IDsOf("after"))
			e2e.ExpectIDs(t, o.PublishedIDs(), flowing)

			o.DenyPublish("unrelated")
			o.Succeed("dead-letter", "retry", "--all")
			o.DeliverAll()
			e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(flowing, o.IDsOf("a"), o.IDsOf("b")))
		})
	}
}

func TestFixOfASubjectNamesThePermission(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	o.StartStreaming()
	insertHold(o.Outbox, "a", 1)
	o.DeliverAllButDeadLetters()
	o.ExpectOutput("permissions", "dead-letter", "show", "--number", "1")

	// The operator takes only the first of the two steps.
	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = append(cfg.Subjects, "elsewhere") })
	e2e.ExpectError(t, o.Run("dead-letter", "retry", "--all"), e2e.ExitOperator, "subject-denied", "permissions")

	o.Insert("other", 1)
	o.DeliverAllButDeadLetters()
	e2e.ExpectIDs(t, o.PublishedIDs(), o.IDsOf("other"))
}

func TestLimitsOfOneMessageStopOnlyItsAggregate(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, test := range map[string]struct {
		limit   func(*jetstream.StreamConfig)
		payload string
	}{
		"messages per subject": {payload: "{}", limit: func(cfg *jetstream.StreamConfig) {
			cfg.MaxMsgsPerSubject = 1
			cfg.DiscardNewPerSubject = true
		}},
		"larger than the stream": {payload: jsonString(20_000), limit: func(cfg *jetstream.StreamConfig) { cfg.MaxBytes = 10_000 }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(func(cfg *jetstream.StreamConfig) {
				cfg.Discard = jetstream.DiscardNew
				test.limit(cfg)
			})

			first := o.InsertEvent("a", "{}", o.Stream+".a")
			refused := o.InsertEvent("a", test.payload, o.Stream+".a")
			other := o.InsertEvent("b", "{}", o.Stream+".b")

			o.StartStreaming()
			o.ExpectDeadLetters(refused)
			o.ExpectStored(first, other)
		})
	}
}

func TestEmptyTopicMeansTheTemplate(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Exec("SELECT outbox_append('order', '1', 'placed', topic => '')")

	o.StartStreaming()
	o.DeliverAll()
	o.ExpectAll()
}

func TestManyDeadLettersAreLoggedAsTotals(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()

	o.Exec(`SELECT outbox_append('order', n::text, 'placed', topic => CASE WHEN n <= 1000 THEN 'elsewhere' ELSE 'a b' END)
	        FROM generate_series(1, 3000) n`)

	totals := f.WaitLog("further events have become dead letters")
	if want := map[string]any{"subject-not-in-stream": 990.0, "subject-invalid": 2000.0}; !reflect.DeepEqual(totals["reasons"], want) {
		t.Errorf("the totals are %v, want %v", totals, want)
	}

	if lines := strings.Count(f.Stderr(), "dead letter:"); lines != 10 {
		t.Errorf("%d dead letters have a line of their own, want 10", lines)
	}
}
