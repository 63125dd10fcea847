package e2e

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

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

			o := newSteadyOutbox(t)
			o.updateStream(onlyMode(mode))
			o.denyPublish(o.stream + ".billing.>")

			// The backlog puts the denied events in the middle and at the end of a batch.
			o.insertTx("before", 50)
			first := o.insertEvent("a", "{}", o.stream+`.billing."é"`)
			o.insertUnversioned("a", 1)
			o.insertTx("after", 300)
			last := o.insertEvent("b", "{}", o.stream+".billing.x")

			o.startStreaming()
			o.deliverAllButDeadLetters()
			o.expectListedDeadLetters(first, last)
			o.expectOutput("subject-denied", "dead-letter", "list")

			flowing := slices.Concat(o.idsOf("before"), o.idsOf("after"))
			expectIDs(t, o.publishedIDs(), flowing)

			o.denyPublish("unrelated")
			o.succeed("dead-letter", "retry", "--all")
			o.deliverAll()
			expectIDs(t, o.publishedIDs(), slices.Concat(flowing, o.idsOf("a"), o.idsOf("b")))
		})
	}
}

func TestFixOfASubjectNamesThePermission(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	o.startStreaming()
	o.insertHold("a", 1)
	o.deliverAllButDeadLetters()
	o.expectOutput("permissions", "dead-letter", "show", "--number", "1")

	// The operator takes only the first of the two steps.
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = append(cfg.Subjects, "elsewhere") })
	expectError(t, o.run("dead-letter", "retry", "--all"), exitOperator, "subject-denied", "permissions")

	o.insert("other", 1)
	o.deliverAllButDeadLetters()
	expectIDs(t, o.publishedIDs(), o.idsOf("other"))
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

			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(func(cfg *jetstream.StreamConfig) {
				cfg.Discard = jetstream.DiscardNew
				test.limit(cfg)
			})

			first := o.insertEvent("a", "{}", o.stream+".a")
			refused := o.insertEvent("a", test.payload, o.stream+".a")
			other := o.insertEvent("b", "{}", o.stream+".b")

			o.startStreaming()
			o.expectDeadLetters(refused)
			o.expectStored(first, other)
		})
	}
}

func TestEmptyTopicMeansTheTemplate(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.exec("SELECT outbox_append('order', '1', 'placed', topic => '')")

	o.startStreaming()
	o.deliverAll()
	o.expectAll()
}

func TestManyDeadLettersAreLoggedAsTotals(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()

	o.exec(`SELECT outbox_append('order', n::text, 'placed', topic => CASE WHEN n <= 1000 THEN 'elsewhere' ELSE 'a b' END)
	        FROM generate_series(1, 3000) n`)

	totals := f.waitLog("further events have become dead letters")
	if want := map[string]any{"subject-not-in-stream": 990.0, "subject-invalid": 2000.0}; !reflect.DeepEqual(totals["reasons"], want) {
		t.Errorf("the totals are %v, want %v", totals, want)
	}

	if lines := strings.Count(f.Stderr(), "dead letter:"); lines != 10 {
		t.Errorf("%d dead letters have a line of their own, want 10", lines)
	}
}
