package bench

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"
)

// BenchmarkReceipts measures what receipts cost, and how long the recover command takes with them.
func BenchmarkReceipts(b *testing.B) {
	runConditions(b, (*fixture).drain, []condition{{
		name:     "drain",
		workload: standardWorkload(b),
		tls:      true,
		targets: []target{
			{walPerEvent, absolute, atMost, 100},
			{peakMemory, absolute, atMost, 96},
		},
	}})

	b.Run("recover", benchmarkRecover)
	b.Run("idle", benchmarkIdle)
}

// newRows is a little traffic, to be found among the old rows.
var newRows = workload{rows: 1000, rowsPerCommit: 10, payloadBytes: 300}

// startAndDeliver starts a forwarder on servers of its own, and waits until it has delivered a
// workload. The forwarder keeps running.
func startAndDeliver(b *testing.B, p program, w workload) *run {
	r := newFixture(b, newBacklogs(b), condition{workload: w}).newRun(p)
	r.start()
	r.waitStored(w.rows)
	r.db.waitConfirmed(b)
	return r
}

// auditLine matches the forwarder's debug log entry for an audit.
const auditLine = `"msg":"searched for missing events"`

// benchmarkRecover times the recover command after the loss of the slot, with a million rows delivered.
func benchmarkRecover(b *testing.B) {
	const (
		recoverTime metric = "seconds"

		// A long backlog reveals growth that the drain benchmark is too short for.
		backlogMemory metric = "peak MiB, initial delivery"
	)
	delivered := workload{rows: scaled(b, 1_000_000), rowsPerCommit: 10, payloadBytes: 300}

	programs := withBaseline(forwarder)
	runs := map[program]*run{}
	memory := map[program]float64{}
	for _, p := range programs {
		runs[p] = startAndDeliver(b, p, delivered)
		memory[p] = peakMiB(b, runs[p].process.PID())
		runs[p].stop()
		runs[p].db.exec(b, "ANALYZE")
	}

	results := takeTurns(b, runCount(b), programs, func(p program) figures {
		return figures{recoverTime: runs[p].recoverLostSlot().Seconds(), backlogMemory: memory[p]}
	})
	report(b, results, target{backlogMemory, absolute, atMost, 96})
}

// recoverLostSlot drops the slot, writes new rows, and returns how long recover takes.
func (r *run) recoverLostSlot() time.Duration {
	stored := int(r.stream.CachedInfo().State.Msgs)
	r.db.dropSlot(r.tb)
	r.db.fill(r.tb, newRows)

	started := time.Now()
	command := r.command("recover", "--json")
	command.WaitExit(0, stepTimeout)
	elapsed := time.Since(started)

	var result struct{ Queued int }
	must(r.tb, json.Unmarshal([]byte(command.Stdout()), &result))
	if result.Queued != newRows.rows {
		r.tb.Fatalf("%s: recover queued %d rows, want %d", r.program, result.Queued, newRows.rows)
	}

	// The next round must begin with nothing missing.
	r.start()
	r.waitStored(stored + newRows.rows)
	r.stop()

	return elapsed
}

const (
	transactionsSQL = `
		SELECT xact_commit + xact_rollback
		FROM pg_stat_database
		WHERE datname = current_database()`
	connectionsSQL = `
		SELECT count(*)
		FROM pg_stat_activity
		WHERE datname = current_database() AND pid <> pg_backend_pid()`
)

// benchmarkIdle measures what an idle forwarder costs PostgreSQL, including one periodic audit.
func benchmarkIdle(b *testing.B) {
	const (
		forwarderWAL metric = "WAL bytes, forwarder"
		postgresLoad metric = "% of a core, PostgreSQL"
		transactions metric = "transactions/s"

		// The observation begins and ends this long after an audit's log entry, so that it excludes
		// the writes of startup and includes any that follow the periodic audit.
		margin = 3 * time.Second
	)

	// The debug level also logs every event, so the rows are delivered first.
	r := startAndDeliver(b, forwarder, newRows)
	r.stop()
	r.start("--log-level", "debug")
	r.process.WaitLine(auditLine, stepTimeout)
	<-time.After(margin)

	startLSN := r.db.checkpoint(b)
	started := time.Now()
	postgresBefore := r.db.cpuMicros(b)
	forwarderBefore := cpuMicros(b, r.process.PID())
	transactionsBefore := queryValue[float64](b, r.db, transactionsSQL)

	r.process.WaitLine(auditLine, stepTimeout)
	<-time.After(margin)

	elapsed := time.Since(started)
	onePercent := float64(elapsed.Microseconds()) / 100
	result := figures{
		postgresLoad:             (r.db.cpuMicros(b) - postgresBefore) / onePercent,
		"% of a core, forwarder": (cpuMicros(b, r.process.PID()) - forwarderBefore) / onePercent,
		transactions:             (queryValue[float64](b, r.db, transactionsSQL) - transactionsBefore) / elapsed.Seconds(),
		"connections":            queryValue[float64](b, r.db, connectionsSQL),
		"seconds observed":       elapsed.Seconds(),
		peakMemory:               peakMiB(b, r.process.PID()),
	}

	wal := r.db.walSince(b, startLSN)
	result[forwarderWAL] = wal.clients
	result["WAL bytes, background"] = wal.background

	report(b, []series{{string(forwarder), []figures{result}}},
		target{forwarderWAL, absolute, atMost, 0},
		target{postgresLoad, absolute, atMost, 2})
	fmt.Printf("  WAL bytes by record type: %v\n", wal.byType)
}
