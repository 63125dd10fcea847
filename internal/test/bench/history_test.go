package bench

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	periodicBuffers  metric = "buffers/round"
	periodicCPU      metric = "CPU ms/round, PostgreSQL"
	comparisonTime   metric = "seconds to compare all rows"
	longestStatement metric = "longest statement, ms"
	temporaryFiles   metric = "temporary files"
	idlePruneTime    metric = "prune of nothing, ms"
	slotLossTime     metric = "dropped slot to next event, s"
)

const (
	// rowsPerHour is the number of rows in a history that fall due together.
	rowsPerHour = 1000

	// smallHistory is not scaled: the audit stores its cursor only after 10,000 rows.
	smallHistory = 20_000

	// steadyRounds is limited by the small history, of which each round uses up an hour.
	steadyRounds = 5
)

// BenchmarkHistory compares what a leader with --retention costs with a large and a small table. It
// counts the buffers of the outbox and the ledger that are accessed, which unlike time is repeatable.
func BenchmarkHistory(b *testing.B) {
	large := newHistory(b, max(scaled(b, 4_000_000), 2*smallHistory))
	small := newHistory(b, smallHistory)

	compare := func(b *testing.B) {
		enforce(b, []series{large.measure(b), small.measure(b)},
			target{longestStatement, absolute, atMost, 1000},
			target{temporaryFiles, absolute, atMost, 0},
			target{periodicBuffers, percentOf, atMost, 200},
			target{idlePruneTime, absolute, atMost, 1000},
			target{showTime, absolute, atMost, 1000},
			target{slotLossTime, absolute, atMost, 2},
			target{peakMemory, absolute, atMost, 128})
	}

	b.Run("never-analyzed", compare)

	large.db.exec(b, "VACUUM ANALYZE")
	small.db.exec(b, "VACUUM ANALYZE")
	b.Run("analyzed", compare)
}

// A history is an outbox whose rows were delivered long ago, and whose messages have aged out.
type history struct {
	*run
	name string

	// retention keeps all remaining rows. An hour less makes rowsPerHour fall due.
	retention time.Duration
}

const (
	// The youngest of $1 hours is 90 minutes old.
	insertHistorySQL = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, occurred_at)
		SELECT 'order', n, 'placed', to_jsonb(repeat('x', 300)),
		       now() - make_interval(hours => $1::int - n / $2::int, mins => 30)
		FROM generate_series(0, $1::int * $2::int - 1) n`

	// Each receipt names one transaction of ten events, whose made-up LSN precedes the slot. The
	// sequence of a message is the ID of its row.
	insertReceiptsSQL = `
		INSERT INTO outbox_cdc.outbox_receipt (
			source, state, number, event_ids, positions, system_id, last_position, last_event_id, stored_at,
			first_seq, last_seq, last_message_id, last_message_at, stream_created_at)
		SELECT 'outbox', 'stored', number, event_ids, positions,
		       (SELECT system_identifier::text FROM pg_control_system()),
		       substring(positions FROM 9 * 20 + 1 FOR 20), event_ids[10], occurred_at,
		       number * 10 - 9, number * 10, event_ids[10], occurred_at, $2
		FROM generate_series(1, $1::bigint / 10) number,
		LATERAL (
			SELECT array_agg(event_id::text ORDER BY id) AS event_ids,
			       string_agg(int4send(1) || int8send(number * 8) || int8send((id - 1) % 10), ''
			                  ORDER BY id) AS positions,
			       max(occurred_at) AS occurred_at
			FROM generate_series(number * 10 - 9, number * 10) wanted,
			LATERAL (SELECT * FROM outbox WHERE id = wanted LIMIT 1) o
		) events`
)

func newHistory(b *testing.B, rows int) *history {
	hours := rows / rowsPerHour
	rows = hours * rowsPerHour

	r := newFixture(b, newBacklogs(b), condition{}).newRun(forwarder)
	r.db.exec(b, "SELECT pg_drop_replication_slot('backlog')")
	r.db.exec(b, insertHistorySQL, hours, rowsPerHour)
	r.db.exec(b, "TRUNCATE outbox_cdc.outbox_receipt")
	r.db.exec(b, insertReceiptsSQL, rows, r.stream.CachedInfo().Created)
	must(b, r.stream.Purge(b.Context(), jetstream.WithPurgeSequence(uint64(rows+1))))

	// Otherwise the walsender would read the WAL of the whole history again in each session.
	for range 2 {
		r.db.checkpoint(b)
		r.db.exec(b, advanceSlotSQL)
	}

	r.db.logExpensiveStatements(b)

	return &history{run: r, name: fmt.Sprintf("%d rows", rows), retention: time.Duration(hours+1) * time.Hour}
}

func (h *history) measure(b *testing.B) series {
	h.tb = b

	// A slot that has moved makes the leader compare the whole table.
	h.db.checkpoint(b)
	h.db.exec(b, advanceSlotSQL)

	startedAt := time.Now()
	result := figures{peakMemory: h.lead(true)}
	result[comparisonTime] = time.Since(startedAt).Seconds()

	// Only the comparison of the whole table may take long statements and temporary files.
	h.db.clearLog(b)

	for range steadyRounds {
		h.db.fill(b, newRows)

		buffersBefore := h.db.buffers(b)
		cpuBefore := h.db.cpuMicros(b)

		result[peakMemory] = max(result[peakMemory], h.lead(false))
		result[periodicBuffers] += (h.db.buffers(b) - buffersBefore) / steadyRounds
		result[periodicCPU] += (h.db.cpuMicros(b) - cpuBefore) / 1000 / steadyRounds
	}

	startedAt = time.Now()
	h.command("prune", "--retention", h.retention.String()).WaitExit(0, stepTimeout)
	result[idlePruneTime] = 1000 * time.Since(startedAt).Seconds()

	log := h.db.readLog(b)
	result[temporaryFiles] = float64(strings.Count(log, "temporary file:"))

	millis, statement := slowestStatement(b, log)
	result[longestStatement] = millis
	fmt.Printf("%s: longest statement: %.150s\n", h.name, statement)

	result[showTime] = h.slowestShow()

	elapsed, peak := h.loseSlot()
	result[slotLossTime] = elapsed.Seconds()
	result[peakMemory] = max(result[peakMemory], peak)

	return series{h.name, []figures{result}}
}

// takeSlotSQL drops the slot before the leader can reconnect.
const takeSlotSQL = `
	DO $$ BEGIN
		LOOP
			PERFORM pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = 'outbox';
			BEGIN
				PERFORM pg_drop_replication_slot('outbox');
				RETURN;
			EXCEPTION WHEN object_in_use THEN
				PERFORM pg_sleep(0.001);
			END;
		END LOOP;
	END $$`

// loseSlot drops the slot of a running leader, and commits an event. It returns how long that takes to arrive, and
// the leader's peak memory in MiB once it has also compared the whole table.
func (h *history) loseSlot() (time.Duration, float64) {
	h.start("--log-level", "debug")
	h.expectLog(auditLine, `"full":false,`)

	before := h.waitStored(0).LastSeq
	startedAt := time.Now()

	h.db.exec(h.tb, takeSlotSQL)
	h.db.exec(h.tb, appendSQL)
	h.waitStream(func(state jetstream.StreamState) bool { return state.LastSeq > before })

	elapsed := time.Since(startedAt)

	h.command("wait", "--timeout", stepTimeout.String()).WaitExit(0, stepTimeout)
	peak := peakMiB(h.tb, h.process.PID())

	// An event that the new slot has delivered would not have needed the search.
	h.expectLog(`"msg":"slot replaced"`, `"queued":1,`)
	h.stop()

	return elapsed, peak
}

// lead lets an hour's rows fall due, and runs a leader until it has audited and pruned once. A new
// leader does both at once, whereas a running one prunes hourly. It returns the peak memory in MiB.
func (h *history) lead(comparesAllRows bool) float64 {
	h.retention -= time.Hour
	h.start("--retention", h.retention.String(), "--log-level", "debug")

	h.expectLog(auditLine, fmt.Sprintf(`"full":%t,`, comparesAllRows))
	h.expectLog(`"msg":"deleted old rows"`, fmt.Sprintf(`"deleted":%d}`, rowsPerHour))
	peak := peakMiB(h.tb, h.process.PID())

	h.stop()
	if problem := problemLine.FindString(h.process.Stderr()); problem != "" {
		h.tb.Fatalf("the leader does not accept the history: %s", problem)
	}

	return peak
}

var problemLine = regexp.MustCompile(`.*"level":"(?i:WARN|ERROR)".*`)

// expectLog waits for the leader's first line with a message, which must contain a detail.
func (h *history) expectLog(message, detail string) {
	testenv.Eventually(h.tb, stepTimeout, func() error {
		for _, line := range h.process.Lines() {
			if !strings.Contains(line, message) {
				continue
			}
			if !strings.Contains(line, detail) {
				h.tb.Fatalf("the leader has logged %s, want %s", line, detail)
			}

			return nil
		}

		if h.process.Exited() {
			h.tb.Fatalf("the leader has exited without logging %s", message)
		}

		return fmt.Errorf("the leader has not logged %s", message)
	})
}

const (
	isAloneSQL = `SELECT count(*) = 1 FROM pg_stat_activity WHERE datname = current_database()`
	buffersSQL = `
		SELECT sum(heap_blks_read + heap_blks_hit + coalesce(idx_blks_read + idx_blks_hit, 0)
		           + coalesce(toast_blks_read + toast_blks_hit + tidx_blks_read + tidx_blks_hit, 0))
		FROM pg_statio_user_tables`
)

// buffers counts the accesses to pages of user tables and their indexes. It first waits for the other
// sessions to end, which is when they report theirs.
func (db *database) buffers(tb testing.TB) float64 {
	db.waitUntil(tb, isAloneSQL)
	db.exec(tb, "SELECT pg_stat_force_next_flush()")

	return queryValue[float64](tb, db, buffersSQL)
}

// logExpensiveStatements makes the server log those of every session but the benchmark's own.
func (db *database) logExpensiveStatements(tb testing.TB) {
	db.exec(tb, "ALTER DATABASE postgres SET log_min_duration_statement = '1ms'")
	db.exec(tb, "ALTER DATABASE postgres SET log_parameter_max_length = 0")
	db.exec(tb, "ALTER DATABASE postgres SET log_temp_files = 0")
}

func (db *database) logPath() string {
	return filepath.Join(filepath.Dir(db.server.DataDir()), "postgres.log")
}

func (db *database) clearLog(tb testing.TB) {
	must(tb, os.Truncate(db.logPath(), 0))
}

func (db *database) readLog(tb testing.TB) string {
	log, err := os.ReadFile(db.logPath())
	must(tb, err)

	return string(log)
}

// durationEntry captures the milliseconds and the statement, whose further lines are indented.
var durationEntry = regexp.MustCompile(`duration: ([\d.]+) ms +(.*(?:\n\t.*)*)`)

func slowestStatement(tb testing.TB, log string) (millis float64, statement string) {
	for _, entry := range durationEntry.FindAllStringSubmatch(log, -1) {
		if duration := parseNumber(tb, entry[1]); duration > millis {
			millis = duration
			statement = strings.Join(strings.Fields(entry[2]), " ")
		}
	}

	// A log in an unknown format must not pass for "no slow statement".
	if statement == "" {
		tb.Fatalf("the server has logged no duration:\n%s", log)
	}

	return millis, statement
}
