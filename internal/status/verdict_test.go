package status

import (
	"io"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

func natsUnreachable(hint string) error {
	return &fault.Error{Class: fault.Transient, Code: fault.CodeNATSUnreachable, Hint: hint}
}

// The end-to-end tests cover the common states. These would need gigabytes of WAL there.
func TestExitCodeAfterALongOutage(t *testing.T) {
	tests := []struct {
		verdict  string
		exitCode int
		rate     float64
		servers  Servers
	}{
		{
			verdict:  "stalled",
			exitCode: 1,
			servers:  Servers{Leader: new("a")},
		},
		{
			verdict:  "delivering",
			exitCode: 0,
			rate:     5000,
			servers:  Servers{Leader: new("a")},
		},
		{
			verdict:  "nats-unreachable",
			exitCode: 3,
			servers: Servers{
				findings: preflight.Findings{{Level: preflight.LevelWarn, Code: fault.CodeSlotUnreserved}},
				natsErr:  natsUnreachable(""),
			},
		},
	}

	for _, test := range tests {
		d := Document{At: time.Now(), Servers: test.servers}
		d.EventsPerSecond = &test.rate
		d.Slot.LagBytes = new(int64(1 << 30))
		d.diagnose()

		exitCode := fault.ExitCode(d.Fault())
		if d.Verdict.Code != test.verdict || exitCode != test.exitCode {
			t.Errorf("got %s with exit code %d, want %s with %d", d.Verdict.Code, exitCode, test.verdict, test.exitCode)
		}
	}
}

func TestIncidentRequiresAnOperatorWhileDeliveryContinues(t *testing.T) {
	for _, kind := range []receipt.State{receipt.Lost, receipt.Orphaned} {
		d := Document{At: time.Now(), Servers: Servers{Leader: new("a")}}
		d.Incidents = receipt.Incidents{{Kind: kind, Events: 1, EventIDs: []string{"event-1"}}}
		d.define(config.Outbox{Slot: "billing", Phase: config.Stored})
		d.findings.AddError(d.Incidents.Err(d.outbox))
		d.diagnose()

		if d.Verdict.Code != "incident" || !d.Delivering || fault.ExitCode(d.Fault()) != fault.ExitOperator {
			t.Fatalf("%s: got verdict %s, delivering %t and error %v", kind, d.Verdict.Code, d.Delivering, d.Fault())
		}
		if !strings.Contains(d.Verdict.Detail, "event-1") || d.Verdict.Next.Command != "outbox-cdc recover --accept --yes --slot billing" {
			t.Errorf("%s: got detail %q and next step %q", kind, d.Verdict.Detail, d.Verdict.Next.Command)
		}
	}
}

func TestOwedEventsAreWaitingEvents(t *testing.T) {
	d := Document{At: time.Now(), Servers: Servers{OwedEvents: new(int64(2))}}
	d.WaitingEvents = new(int64(0))
	d.diagnose()

	if got := fault.ExitCode(d.Fault()); got != 1 {
		t.Errorf("without a leader: got exit code %d, want 1", got)
	}

	d.Leader = new("a")
	d.diagnose()

	if d.Verdict.Code != "restoring" || d.Fault() != nil {
		t.Errorf("with a leader: got verdict %s and error %v, want only restoring", d.Verdict.Code, d.Fault())
	}
}

func TestFullServerIsNotReportedAsUnreachable(t *testing.T) {
	verdicts := map[string]string{
		pgerrcode.TooManyConnections: "postgres",
		pgerrcode.CannotConnectNow:   "postgres-unreachable",
	}

	for state, want := range verdicts {
		d := Document{Servers: Servers{postgresErr: &pgconn.PgError{Code: state}}}
		d.diagnose()

		if d.Verdict.Code != want {
			t.Errorf("SQLSTATE %s: got %s, want %s", state, d.Verdict.Code, want)
		}
	}
}

func TestUnreachableNATSKeepsASpecificHint(t *testing.T) {
	commands := map[string]string{
		"":                 "nats server check connection --server nats:4222",
		"enable tls_first": "nats server check connection --server nats:4222 # enable tls_first",
	}

	for hint, want := range commands {
		d := Document{Servers: Servers{natsErr: natsUnreachable(hint)}}
		d.Pipeline[stageStream].Address = "nats:4222"
		d.diagnose()

		if got := d.Verdict.Next.Command; got != want {
			t.Errorf("the next step is %q, want %q", got, want)
		}
		if _, got := fault.Describe(d.Fault(), ""); got != want {
			t.Errorf("the hint is %q, want %q", got, want)
		}
	}
}

func TestSummarySaysNotDeliveringOnce(t *testing.T) {
	summaries := map[fault.Code]string{
		fault.CodeNATSUnreachable: "Not delivering. NATS is unreachable.",
		fault.CodeSlotLost:        "Not delivering. The slot is lost.",
		fault.CodeTableMissing:    "Not delivering.",
	}

	for code, want := range summaries {
		d := Document{Servers: Servers{findings: preflight.Findings{{Level: preflight.LevelFail, Code: code}}}}
		d.diagnose()

		if got := d.Summary(); got != want {
			t.Errorf("%s: got %q, want %q", code, got, want)
		}
	}
}

func TestClosedConnectionIsDescribedInWords(t *testing.T) {
	d := Document{At: time.Now()}
	d.natsErr = &fault.Error{Class: fault.Transient, Code: fault.CodeNATSUnreachable, What: "connect", Err: io.EOF}
	d.diagnose()

	if got, want := d.Pipeline[stageStream].Note, "The server closed the connection."; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
