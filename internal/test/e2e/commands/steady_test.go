package commands

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var lastingFailures = map[string]struct {
	verdict string
	cause   func(e2e.SteadyOutbox)
}{
	"full stream": {"stalled", func(o e2e.SteadyOutbox) { o.UpdateStream(e2e.RejectAfter(1)) }},
	"sealed stream": {"stream-unusable", func(o e2e.SteadyOutbox) {
		o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Sealed = true })
	}},
	"subject removed": {"stream-unusable", func(o e2e.SteadyOutbox) {
		o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = []string{"other"} })
	}},
	"recreated stream": {"stream-recreated", func(o e2e.SteadyOutbox) {
		o.RecreateStream(func(cfg *jetstream.StreamConfig) {
			cfg.AllowBatchPublish = false
			cfg.AllowAtomicPublish = false
		})
	}},
	"all subjects denied": {"nats-permission", func(o e2e.SteadyOutbox) { o.DenyPublish(o.Stream + ".>") }},
	"undecodable row":     {"slot-undecodable", func(o e2e.SteadyOutbox) { o.InsertUnconvertible() }},
	"undecodable row after a long silence": {"slot-undecodable", func(o e2e.SteadyOutbox) {
		o.Exec("ALTER TABLE outbox ADD COLUMN note text", `
			CREATE TABLE filler AS SELECT generate_series(1, 300000);
			INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, note)
			VALUES ('order', 'a', 'placed', '{}', convert_from('\x81', 'WIN1252'))`)
	}},
	"receipts denied": {"receipts-failing", func(o e2e.SteadyOutbox) {
		o.Exec("REVOKE INSERT ON outbox_cdc.outbox_receipt FROM " + o.Role)
	}},
	"dead letters denied": {"dead-letter-privileges", func(o e2e.SteadyOutbox) {
		o.Exec("REVOKE INSERT ON " + e2e.DeadLetterTable + " FROM " + o.Role)
		o.InsertEvent("a", "{}", "not a subject")
	}},
	"dead letters rejected": {"postgres", func(o e2e.SteadyOutbox) {
		o.RejectDeadLetters()
		o.InsertEvent("a", "{}", "not a subject")
	}},
}

func TestLastingFailureKeepsVerdictAndLogSteady(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, failure := range lastingFailures {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewSteadyOutbox(t)
			forwarders := []*e2e.Forwarder{o.StartStreaming("--ack-timeout", "1s"), o.StartStandby("--ack-timeout", "1s")}
			o.Insert("before", 1)
			o.DeliverAll()

			if failure.verdict == "slot-undecodable" {
				o.FailLeaderAlone(forwarders[1], failure.cause)
			} else {
				failure.cause(o)
			}

			o.Insert("after", 1)

			// The administrators' logins do not run into the failure themselves.
			o.BypassProxies()
			o.ExpectSteadyVerdict(failure.verdict)

			for _, f := range forwarders {
				expectSteadyLog(f)
			}
		})
	}
}

// expectSteadyLog checks that a forwarder has not been ready since it failed, and does not log each attempt.
func expectSteadyLog(f *e2e.Forwarder) {
	f.TB.Helper()

	hasFailed := false
	counts := map[string]int{}

	for _, line := range f.Lines() {
		var record struct{ Msg, State, Code string }
		if err := json.Unmarshal([]byte(line), &record); err != nil {
			f.TB.Fatal(err)
		}

		// While a stream is being recreated, it is missing for a moment. That failure does end.
		if record.Code == "stream-missing" {
			continue
		}

		hasFailed = hasFailed || record.State == "failed" || record.State == "retrying"
		isReady := record.State == "streaming" || record.State == "standby"
		counts[record.Msg]++

		if hasFailed && (isReady || counts[record.Msg] > e2e.MaxRepetitions) {
			f.TB.Fatalf("the log is not steady at %q:\n%s", record.Msg, strings.Join(f.Lines(), "\n"))
		}
	}
}
