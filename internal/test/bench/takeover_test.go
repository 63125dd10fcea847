package bench

import (
	"encoding/json"
	"fmt"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	firstEventTime metric = "seconds to the first event"
	backlogAtKill  metric = "events waiting at the kill"
)

// BenchmarkTakeover measures the time from kill -9 of the leader until JetStream stores the first
// event of the forwarder that has been standing by. [BenchmarkResume] covers the case without a backlog.
func BenchmarkTakeover(b *testing.B) {
	for _, events := range []int{1000, 300_000} {
		backlog := workload{rows: scaled(b, events), rowsPerCommit: 100, payloadBytes: 300}

		b.Run(fmt.Sprintf("busy,backlog=%d", events), func(b *testing.B) {
			// The leader delivers a few events before it is killed.
			written := backlog
			written.rows += 100

			benchmarkTakeover(b, written, (*takeover).killBusyLeader, backlog)
		})

		b.Run(fmt.Sprintf("idle,backlog=%d", events), func(b *testing.B) {
			benchmarkTakeover(b, workload{}, (*takeover).killIdleLeader, backlog)
		})
	}
}

// recordInterruptionsSQL keeps the interruptions that leaders store, because an audit soon clears them.
const recordInterruptionsSQL = `
	CREATE TABLE interruptions (grade smallint);

	CREATE FUNCTION record_interruption() RETURNS trigger LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO public.interruptions VALUES (NEW.interruption);
		RETURN NULL;
	END $$;

	CREATE TRIGGER record_interruption AFTER UPDATE ON outbox_cdc.outbox_source
	FOR EACH ROW EXECUTE FUNCTION record_interruption()`

// benchmarkTakeover runs a scenario on servers that begin with the rows of written.
func benchmarkTakeover(b *testing.B, written workload, scenario func(*takeover) figures, backlog workload) {
	f := newFixture(b, newBacklogs(b), condition{workload: written, synchronous: true, replicas: 3})
	f.backlogs.get(forwarder, f.condition).exec(b, recordInterruptionsSQL)

	results := takeTurns(b, runCount(b), []program{forwarder}, func(p program) figures {
		return scenario(&takeover{run: f.newRun(p), backlog: backlog})
	})
	enforce(b, results, target{firstEventTime, absolute, atMost, 8})
}

// A takeover is a run with two forwarders. The process of the run is the one that started last.
type takeover struct {
	*run
	backlog workload
	leader  *testenv.Program
}

// killBusyLeader kills a leader that is delivering the backlog. Its receipts account for the position
// of the slot, so its successor has no reason to search the table.
func (t *takeover) killBusyLeader() figures {
	t.startForwarders("--rate", "2")
	result := t.measure(t.kill(), ledger.Uninterrupted)

	t.finish()
	return result
}

const (
	// isAheadOfReceiptsSQL is true once the leader has confirmed WAL without events, and no
	// interruption is left from its own start.
	isAheadOfReceiptsSQL = `
		SELECT interruption = 0
		   AND confirmed_flush_lsn > (SELECT max(finished_lsn) FROM outbox_cdc.outbox_receipt)
		FROM outbox_cdc.outbox_source, pg_replication_slots
		WHERE slot_name = 'outbox'`

	walSenderSQL = `SELECT active_pid FROM pg_replication_slots WHERE slot_name = 'outbox'`
)

// killIdleLeader kills a leader that was idle until the backlog arrived. The slot is then ahead of the
// receipts, so the successor suspects an interruption, and searches the recent rows before it
// publishes. Those include the whole backlog, which makes this the slower case.
func (t *takeover) killIdleLeader() figures {
	t.db.fill(t.tb, newRows)
	t.startForwarders()
	t.db.waitConfirmed(t.tb)
	t.db.waitUntil(t.tb, isAheadOfReceiptsSQL)

	// The leader is frozen so that it cannot deliver the backlog. Its WAL sender is frozen too, because
	// it would otherwise time out, and release the slot before the kill.
	walSender := queryValue[int](t.tb, t.db, walSenderSQL)
	t.leader.Signal(syscall.SIGSTOP)
	thaw := freeze(t.tb, walSender)
	t.db.fill(t.tb, t.backlog)

	killedAt := t.kill()
	thaw()
	result := t.measure(killedAt, ledger.Suspected)

	t.finish()
	t.db.exec(t.tb, "TRUNCATE outbox")
	t.db.exec(t.tb, skipBacklogSQL)

	return result
}

// startForwarders starts a leader, and after its first event a second forwarder that stands by.
func (t *takeover) startForwarders(leaderFlags ...string) {
	t.start(leaderFlags...)
	t.leader = t.process
	t.waitStored(1)

	// At the debug level, a forwarder logs each event that it has published.
	t.start("--log-level", "debug")
	t.process.WaitLine(`"state":"standby"`, testenv.Timeout)
}

// kill sends SIGKILL to the leader, and returns the time just before that.
func (t *takeover) kill() time.Time {
	t.db.exec(t.tb, "DELETE FROM interruptions")

	killedAt := time.Now()
	t.leader.Kill()

	return killedAt
}

// measure waits for the first event of the new leader. It fails unless the takeover was the intended
// one: after the kill, with the whole backlog waiting, and with the given interruption.
func (t *takeover) measure(killedAt time.Time, want ledger.Interruption) figures {
	// The next message in the stream might be one that the former leader had in flight.
	var published struct{ Sequence uint64 }
	line := t.process.WaitLine(`"msg":"published"`, stepTimeout)
	must(t.tb, json.Unmarshal([]byte(line), &published))

	first, err := t.stream.GetMsg(t.tb.Context(), published.Sequence)
	must(t.tb, err)
	if first.Time.Before(killedAt) {
		t.tb.Fatal("the second forwarder has published before the kill")
	}

	waiting := queryValue[int](t.tb, t.db, rowCountSQL) - int(published.Sequence-1)
	if waiting < t.backlog.rows {
		t.tb.Fatalf("%d events were waiting at the kill, want at least %d", waiting, t.backlog.rows)
	}

	got := queryValue[ledger.Interruption](t.tb, t.db, "SELECT max(grade) FROM interruptions")
	if got != want {
		t.tb.Fatalf("the new leader has stored an interruption of grade %d, want %d", got, want)
	}

	return figures{firstEventTime: first.Time.Sub(killedAt).Seconds(), backlogAtKill: float64(waiting)}
}

// freeze stops a process until thaw is called, or the benchmark ends.
func freeze(tb testing.TB, pid int) (thaw func()) {
	must(tb, syscall.Kill(pid, syscall.SIGSTOP))

	thaw = sync.OnceFunc(func() { must(tb, syscall.Kill(pid, syscall.SIGCONT)) })
	tb.Cleanup(thaw)

	return thaw
}
