package status

import (
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// The common states are tested from outside, in internal/test/e2e. These would need gigabytes of WAL there.
func TestExitCodeAfterALongOutage(t *testing.T) {
	atRisk := check.Findings{{Level: check.LevelWarn, Code: codeAtRisk}}
	for _, c := range []struct {
		verdict  string
		exitCode int
		rate     float64
		servers  Servers
	}{
		{"stalled", 1, 0, Servers{Leader: new("a")}},
		{"delivering", 0, 5000, Servers{Leader: new("a")}},
		{"nats-away", 3, 0, Servers{findings: atRisk, natsErr: &fault.Error{Class: fault.Transient, Code: fault.CodeNATSUnreachable}}},
	} {
		d := Document{At: time.Now(), Servers: c.servers, Flow: Flow{EventsPerSecond: &c.rate}}
		d.Slot.LagBytes = new(int64(1 << 30))
		if d.decide(); d.Verdict.Code != c.verdict || fault.ExitCode(d.Fault()) != c.exitCode {
			t.Errorf("%s with exit code %d, want %s with %d", d.Verdict.Code, fault.ExitCode(d.Fault()), c.verdict, c.exitCode)
		}
	}
}

func TestFullServerIsNotCalledAway(t *testing.T) {
	for state, away := range map[string]bool{"53300": false, "57P03": true} { // too many connections; starting up
		d := Document{Servers: Servers{postgresErr: &pgconn.PgError{Code: state}}}
		if d.decide(); (d.Verdict.Code == "postgres-away") != away {
			t.Errorf("%s: %s", state, d.Verdict.Headline)
		}
	}
}
