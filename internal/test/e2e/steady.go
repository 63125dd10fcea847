package e2e

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// MaxRepetitions allows for the reminders of a failure, but not for a log line per attempt.
const MaxRepetitions = 3

// SteadyOutbox has a NATS server and logins of its own, so that their permissions can be revoked.
type SteadyOutbox struct {
	*Outbox
	nats *testenv.NATSServer
	Role string
}

func NewSteadyOutbox(t *testing.T) SteadyOutbox {
	t.Helper()

	server := testenv.NATS(t, NATSUsers("{user: fwd, password: fwd}"))
	o := NewOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"), InEncoding("WIN1252"))

	role := testenv.UniqueName("forwarder")
	o.Exec("CREATE ROLE "+role+" LOGIN REPLICATION", GrantAllSQL(role))
	o.ForwarderDatabaseURL = testenv.WithUser(t, o.DatabaseURL, role, "")
	o.ForwarderNATSURL = testenv.WithUser(t, server.URL(), "fwd", "fwd")

	return SteadyOutbox{Outbox: o, nats: server, Role: role}
}

func (o SteadyOutbox) DenyPublish(subject string) {
	o.nats.Reload(NATSUsers(fmt.Sprintf("{user: fwd, password: fwd, permissions: {publish: {deny: [%q]}}}", subject)))
}

// FailLeaderAlone causes a failure of decoding, and freezes the standby until the leader has reported it.
//
// The verdict is steady only from that report on. Before, the status command may find the row in its own count while the
// leader is still decoding. PostgreSQL also frees the slot before the leader learns of the failure, so the standby
// could take over without knowing of it, and look healthy until it gets to the same row.
func (o SteadyOutbox) FailLeaderAlone(standby *Forwarder, cause func(SteadyOutbox)) {
	o.TB.Helper()

	standby.Signal(syscall.SIGSTOP)
	defer standby.Signal(syscall.SIGCONT)

	cause(o)
	o.ExpectValue("slot-undecodable", "SELECT coalesce(leader ->> 'code', '') FROM outbox_cdc.outbox_source")
}

// ExpectSteadyVerdict waits for a verdict, and then samples the status during several attempts to deliver.
func (o *Outbox) ExpectSteadyVerdict(verdict string) {
	o.TB.Helper()

	exitCode := ExitOperator
	if verdict == "stalled" {
		exitCode = 1
	}

	o.WaitVerdict(verdict, exitCode)

	for sampling := testenv.Context(o.TB, 6*time.Second); sampling.Err() == nil; {
		if got := DocumentOf[StatusReport](o, exitCode, "status").Verdict.Code; got != verdict {
			o.TB.Fatalf("the verdict has changed from %s to %s", verdict, got)
		}
	}
}
