package e2e

import (
	"encoding/json"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// maxRepetitions allows for the reminders of a failure, but not for a log line per attempt.
const maxRepetitions = 3

// steadyOutbox has a NATS server and logins of its own, so that their permissions can be revoked.
type steadyOutbox struct {
	*outbox
	nats *testenv.NATSServer
	role string
}

func newSteadyOutbox(t *testing.T) steadyOutbox {
	t.Helper()

	server := testenv.NATS(t, natsUsers("{user: fwd, password: fwd}"))
	o := newOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"), inEncoding("WIN1252"))

	role := testenv.UniqueName("forwarder")
	o.exec("CREATE ROLE "+role+" LOGIN REPLICATION", grantAllSQL(role))
	o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, role, "")
	o.forwarderNATSURL = testenv.WithUser(t, server.URL(), "fwd", "fwd")

	return steadyOutbox{outbox: o, nats: server, role: role}
}

func (o steadyOutbox) denyPublish(subject string) {
	o.nats.Reload(natsUsers(fmt.Sprintf("{user: fwd, password: fwd, permissions: {publish: {deny: [%q]}}}", subject)))
}

var lastingFailures = map[string]struct {
	verdict string
	cause   func(steadyOutbox)
}{
	"full stream": {"stalled", func(o steadyOutbox) { o.updateStream(rejectAfter(1)) }},
	"sealed stream": {"stream-unusable", func(o steadyOutbox) {
		o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Sealed = true })
	}},
	"subject removed": {"stream-unusable", func(o steadyOutbox) {
		o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = []string{"other"} })
	}},
	"recreated stream": {"stream-recreated", func(o steadyOutbox) {
		o.recreateStream(func(cfg *jetstream.StreamConfig) {
			cfg.AllowBatchPublish = false
			cfg.AllowAtomicPublish = false
		})
	}},
	"all subjects denied": {"nats-permission", func(o steadyOutbox) { o.denyPublish(o.stream + ".>") }},
	"undecodable row":     {"slot-undecodable", func(o steadyOutbox) { o.insertUnconvertible() }},
	"undecodable row after a long silence": {"slot-undecodable", func(o steadyOutbox) {
		o.exec("ALTER TABLE outbox ADD COLUMN note text", `
			CREATE TABLE filler AS SELECT generate_series(1, 300000);
			INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, note)
			VALUES ('order', 'a', 'placed', '{}', convert_from('\x81', 'WIN1252'))`)
	}},
	"receipts denied": {"receipts-failing", func(o steadyOutbox) {
		o.exec("REVOKE INSERT ON outbox_cdc.outbox_receipt FROM " + o.role)
	}},
	"dead letters denied": {"dead-letter-privileges", func(o steadyOutbox) {
		o.exec("REVOKE INSERT ON " + deadLetterTable + " FROM " + o.role)
		o.insertEvent("a", "{}", "not a subject")
	}},
	"dead letters rejected": {"postgres", func(o steadyOutbox) {
		o.rejectDeadLetters()
		o.insertEvent("a", "{}", "not a subject")
	}},
}

func TestLastingFailureKeepsVerdictAndLogSteady(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, failure := range lastingFailures {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newSteadyOutbox(t)
			forwarders := []*forwarder{o.startStreaming("--ack-timeout", "1s"), o.startStandby("--ack-timeout", "1s")}
			o.insert("before", 1)
			o.deliverAll()

			if failure.verdict == "slot-undecodable" {
				o.failLeaderAlone(forwarders[1], failure.cause)
			} else {
				failure.cause(o)
			}

			o.insert("after", 1)

			// The administrators' logins do not run into the failure themselves.
			o.bypassProxies()
			o.expectSteadyVerdict(failure.verdict)

			for _, f := range forwarders {
				f.expectSteadyLog()
			}
		})
	}
}

// failLeaderAlone causes a failure of decoding, and freezes the standby until the leader has reported it.
//
// The verdict is steady only from that report on. Before, the status command may find the row in its own count while the
// leader is still decoding. PostgreSQL also frees the slot before the leader learns of the failure, so the standby
// could take over without knowing of it, and look healthy until it gets to the same row.
func (o steadyOutbox) failLeaderAlone(standby *forwarder, cause func(steadyOutbox)) {
	o.tb.Helper()

	standby.Signal(syscall.SIGSTOP)
	defer standby.Signal(syscall.SIGCONT)

	cause(o)
	o.expectValue("slot-undecodable", "SELECT coalesce(leader ->> 'code', '') FROM outbox_cdc.outbox_source")
}

// expectSteadyVerdict waits for a verdict, and then samples the status during several attempts to deliver.
func (o *outbox) expectSteadyVerdict(verdict string) {
	o.tb.Helper()

	exitCode := exitOperator
	if verdict == "stalled" {
		exitCode = 1
	}

	o.waitVerdict(verdict, exitCode)

	for sampling := testenv.Context(o.tb, 6*time.Second); sampling.Err() == nil; {
		if got := documentOf[statusReport](o, exitCode, "status").Verdict.Code; got != verdict {
			o.tb.Fatalf("the verdict has changed from %s to %s", verdict, got)
		}
	}
}

// expectSteadyLog checks that a forwarder has not been ready since it failed, and does not log each attempt.
func (f *forwarder) expectSteadyLog() {
	f.tb.Helper()

	hasFailed := false
	counts := map[string]int{}

	for _, line := range f.Lines() {
		var record struct{ Msg, State, Code string }
		if err := json.Unmarshal([]byte(line), &record); err != nil {
			f.tb.Fatal(err)
		}

		// While a stream is being recreated, it is missing for a moment. That failure does end.
		if record.Code == "stream-missing" {
			continue
		}

		hasFailed = hasFailed || record.State == "failed" || record.State == "retrying"
		isReady := record.State == "streaming" || record.State == "standby"
		counts[record.Msg]++

		if hasFailed && (isReady || counts[record.Msg] > maxRepetitions) {
			f.tb.Fatalf("the log is not steady at %q:\n%s", record.Msg, strings.Join(f.Lines(), "\n"))
		}
	}
}
