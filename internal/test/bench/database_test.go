package bench

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// A workload describes rows of the outbox table.
type workload struct {
	rows          int
	rowsPerCommit int
	payloadBytes  int
	defect        defect
}

// A defect turns some rows into poison events.
type defect string

const (
	// poisonEvent affects every hundredth row. Each has an aggregate of its own, so it holds nothing.
	poisonEvent defect = "poison"

	// blockedAggregates is like poisonEvent, but those rows come first, before the measurement begins.
	blockedAggregates defect = "blocked"

	// heldAggregate affects the first row, which holds all the others until it is retried.
	heldAggregate defect = "held"
)

// messages returns how many of the rows reach the stream.
func (w workload) messages() int {
	if w.defect == poisonEvent || w.defect == blockedAggregates {
		return w.rows - w.rows/100
	}
	return w.rows
}

// createFillSQL defines the producer. A procedure can commit without a round trip to the client.
const createFillSQL = `
	CREATE PROCEDURE fill(row_count int, per_commit int, payload_bytes int, defect text)
	LANGUAGE plpgsql AS $$
	DECLARE
		existing int := (SELECT coalesce(max(id), 0) FROM outbox);
		note text := repeat('benchmark ', (payload_bytes - 100) / 10);
	BEGIN
		FOR low IN existing + 1 .. existing + row_count BY per_commit LOOP
			INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload, event_id, topic)
			SELECT 'order',
				CASE
					WHEN defect = 'held' THEN 'held'
					WHEN is_poison THEN 'poison-' || n
					ELSE 'order-' || low / per_commit % 1000
				END,
				n, 'placed',
				jsonb_build_object('n', n, 'customer', 'customer-' || n % 77, 'currency', 'EUR',
					'total', 1234.56, 'note', note),
				md5(n::text)::uuid,
				CASE WHEN is_poison THEN 'outside.the.stream' END
			FROM generate_series(low, low + per_commit - 1) n,
				LATERAL (SELECT CASE defect
					WHEN 'poison' THEN n % 100 = 50
					WHEN 'blocked' THEN n <= row_count / 100
					WHEN 'held' THEN n = 1
				END) AS defects (is_poison);
			COMMIT;
		END LOOP;
	END $$`

// stateTables are the tables that a run changes.
var stateTables = []string{
	"outbox_cdc.outbox_receipt",
	"outbox_cdc.outbox_source",
	"outbox_cdc.outbox_request",
	"outbox_cdc.outbox_gap",
	"outbox_cdc.outbox_dead_letter",
}

const (
	storedColumnsSQL = `
		SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum)
		FROM pg_attribute
		WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = ''`
	saveTableSQL = `CREATE TABLE %[1]s_saved AS TABLE %[1]s`

	// restoreTableSQL bypasses the trigger that protects open dead letters.
	restoreTableSQL = `
		SET LOCAL session_replication_role = replica;
		TRUNCATE %[1]s;
		SET LOCAL session_replication_role = origin;
		INSERT INTO %[1]s (%[2]s) OVERRIDING SYSTEM VALUE SELECT %[2]s FROM %[1]s_saved`

	copySlotSQL    = `SELECT pg_copy_logical_replication_slot($1, $2)`
	dropSlotSQL    = `SELECT pg_drop_replication_slot('outbox')`
	advanceSlotSQL = `SELECT pg_replication_slot_advance('outbox', pg_current_wal_flush_lsn())`
	slotIsFreeSQL  = `SELECT NOT active FROM pg_replication_slots WHERE slot_name = 'outbox'`
	slotPassedSQL  = `
		SELECT confirmed_flush_lsn >= $1::text::pg_lsn
		FROM pg_replication_slots
		WHERE slot_name = 'outbox'`

	segmentNameSQL   = `SELECT pg_walfile_name($1::text::pg_lsn)`
	flushLSNSQL      = `SELECT pg_current_wal_flush_lsn()::text`
	checkpointLSNSQL = `SELECT checkpoint_lsn::text FROM pg_control_checkpoint()`
	otherBackendsSQL = `SELECT array_agg(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid()`
)

// A database is a PostgreSQL server with an outbox that one build of outbox-cdc has set up. Builds
// do not share a server, because each walsender would have to read the other's WAL.
//
// The slot "backlog" stays where setup created the slot "outbox", so rows that were written once
// can be delivered any number of times.
type database struct {
	server *testenv.Cluster
	conn   *pgx.Conn
	binary string

	// endLSN is at or after the last commit of fill.
	endLSN string
}

func newDatabase(tb testing.TB, binary string) *database {
	server := testenv.NewPostgres(tb, devstack.PostgresOptions{Settings: map[string]string{
		"unix_socket_directories": os.TempDir(),
		"track_commit_timestamp":  "on",
		"shared_buffers":          "256MB",

		// Background work would disturb whichever run it happened to overlap.
		"autovacuum":         "off",
		"checkpoint_timeout": "1d",
		"max_wal_size":       "16GB",
	}})
	url := server.URL("postgres")
	db := &database{server: server, conn: testenv.Connect(tb, url), binary: binary}
	db.offerTLS(tb)

	testenv.Run(tb, binary, "setup", "--database-url", url, "--no-stream").WaitExit(0, testenv.Timeout)
	db.exec(tb, createFillSQL)

	db.exec(tb, copySlotSQL, "outbox", "backlog")
	for _, table := range stateTables {
		db.exec(tb, fmt.Sprintf(saveTableSQL, table))
	}
	return db
}

// offerTLS lets clients choose TLS, and then requires SCRAM authentication, as in production.
func (db *database) offerTLS(tb testing.TB) {
	const rules = `
		local     all         all     trust
		hostnossl all         all all trust
		hostnossl replication all all trust
		hostssl   all         all all scram-sha-256`

	writeCertificate(tb, db.server.DataDir())
	must(tb, os.WriteFile(filepath.Join(db.server.DataDir(), "pg_hba.conf"), []byte(rules), 0o600))

	db.exec(tb, "ALTER ROLE postgres PASSWORD 'benchmark'")
	db.exec(tb, "ALTER SYSTEM SET ssl = on")
	db.server.Reload(tb)
}

// addSynchronousStandby starts a physical standby, and waits until commits depend on it.
func (db *database) addSynchronousStandby(tb testing.TB) {
	const isSynchronousSQL = `SELECT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')`

	ctx := testenv.Context(tb, stepTimeout)

	standby := testenv.CopyPostgres(tb, nil)
	must(tb, standby.Stop(ctx, devstack.StopImmediate))
	must(tb, os.RemoveAll(standby.DataDir()))

	output(tb, standby.Command(ctx, "pg_basebackup",
		"--dbname", db.server.URL("postgres")+"&application_name=standby",
		"--pgdata", standby.DataDir(),
		"--write-recovery-conf", "--no-sync", "--checkpoint=fast"))
	must(tb, standby.Start(ctx))

	db.exec(tb, "ALTER SYSTEM SET synchronous_standby_names = 'standby'")
	db.server.Reload(tb)
	db.waitUntil(tb, isSynchronousSQL)
}

func (db *database) url(c condition) string {
	url := db.server.URL("postgres")
	switch {
	case c.unixSocket:
		return url + "&host=" + os.TempDir()
	case c.tls:
		return strings.Replace(url, "sslmode=disable", "sslmode=require&password=benchmark", 1)
	default:
		return url
	}
}

func (db *database) fill(tb testing.TB, w workload) {
	db.exec(tb, "CALL fill($1, $2, $3, $4)", w.rows, w.rowsPerCommit, w.payloadBytes, w.defect)
	db.endLSN = queryValue[string](tb, db, flushLSNSQL)
}

// rewind makes every row undelivered again. With the previous run's receipts in place, the
// forwarder would take the next run's empty stream for a recreated one.
func (db *database) rewind(tb testing.TB) {
	db.dropSlot(tb)
	db.exec(tb, copySlotSQL, "backlog", "outbox")

	for _, table := range stateTables {
		columns := queryValue[string](tb, db, storedColumnsSQL, table)
		db.exec(tb, fmt.Sprintf(restoreTableSQL, table, columns))
	}
}

func (db *database) dropSlot(tb testing.TB) {
	db.waitUntil(tb, slotIsFreeSQL)
	db.exec(tb, dropSlotSQL)
}

// waitConfirmed waits until the slot has passed all rows, which implies that they have receipts.
func (db *database) waitConfirmed(tb testing.TB) {
	db.waitUntil(tb, slotPassedSQL, db.endLSN)
}

// cpuMicros returns the CPU time of the whole server, except for the benchmark's own session.
func (db *database) cpuMicros(tb testing.TB) float64 {
	pidFile, err := os.ReadFile(filepath.Join(db.server.DataDir(), "postmaster.pid"))
	must(tb, err)
	postmaster := int(parseNumber(tb, strings.Fields(string(pidFile))[0]))

	backends := queryValue[[]int](tb, db, otherBackendsSQL)
	return cpuMicros(tb, append(backends, postmaster)...)
}

// checkpoint flushes the WAL and returns the LSN of a record boundary, as pg_waldump requires.
func (db *database) checkpoint(tb testing.TB) string {
	db.exec(tb, "CHECKPOINT")
	return queryValue[string](tb, db, checkpointLSNSQL)
}

var (
	// walStatsRow captures the record type and the combined size in the output of pg_waldump.
	walStatsRow = regexp.MustCompile(`(?m)^(\w+/\S+) .* (\d+) \([ \d.]+\)$`)

	// backgroundRecord matches what the checkpointer and the background writer log on their own.
	backgroundRecord = regexp.MustCompile(`^(XLOG/CHECKPOINT_|Standby/RUNNING_XACTS)`)
)

// walUsage is an amount of WAL in bytes, including full-page images.
type walUsage struct {
	clients    float64
	background float64
	byType     map[string]float64
}

// walSince returns the WAL written since a checkpoint.
func (db *database) walSince(tb testing.TB, startLSN string) walUsage {
	endLSN := db.checkpoint(tb)

	// Unless it is given segment names, pg_waldump may inspect a preallocated segment and fail.
	firstSegment := queryValue[string](tb, db, segmentNameSQL, startLSN)
	lastSegment := queryValue[string](tb, db, segmentNameSQL, endLSN)

	stats := output(tb, db.server.Command(tb.Context(), "pg_waldump", "--stats=record",
		"--path", db.server.DataDir(), "--start", startLSN, "--end", endLSN, firstSegment, lastSegment))

	usage := walUsage{byType: map[string]float64{}}
	for _, row := range walStatsRow.FindAllStringSubmatch(stats, -1) {
		recordType := row[1]
		size := parseNumber(tb, row[2])

		usage.byType[recordType] = size
		if backgroundRecord.MatchString(recordType) {
			usage.background += size
		} else {
			usage.clients += size
		}
	}

	// Output in an unknown format must not pass for "no WAL".
	if usage.background == 0 {
		tb.Fatalf("the initial checkpoint is missing from the output of pg_waldump:\n%s", stats)
	}
	return usage
}

func (db *database) exec(tb testing.TB, sql string, args ...any) {
	tb.Helper()
	_, err := db.conn.Exec(testenv.Context(tb, stepTimeout), sql, args...)
	must(tb, err)
}

func (db *database) waitUntil(tb testing.TB, sql string, args ...any) {
	tb.Helper()
	testenv.Eventually(tb, stepTimeout, func() error {
		if !queryValue[bool](tb, db, sql, args...) {
			return fmt.Errorf("still false: %s", sql)
		}
		return nil
	})
}

func queryValue[T any](tb testing.TB, db *database, sql string, args ...any) T {
	tb.Helper()
	var value T
	must(tb, db.conn.QueryRow(testenv.Context(tb, stepTimeout), sql, args...).Scan(&value))
	return value
}

// backlogs lets the conditions of a benchmark share databases, which are expensive to fill.
type backlogs struct {
	owner     testing.TB
	databases map[backlogKey]*database
}

type backlogKey struct {
	binary      string
	workload    workload
	synchronous bool
}

func newBacklogs(owner testing.TB) *backlogs {
	return &backlogs{owner: owner, databases: map[backlogKey]*database{}}
}

func (b *backlogs) get(p program, c condition) *database {
	key := backlogKey{binary: p.outboxBinary(b.owner), workload: c.workload, synchronous: c.synchronous}
	if db, ok := b.databases[key]; ok {
		return db
	}

	db := newDatabase(b.owner, key.binary)
	if c.workload.rows > 0 {
		db.fill(b.owner, c.workload)
		db.exec(b.owner, "VACUUM ANALYZE") // Stands in for autovacuum.
	}

	if c.synchronous {
		db.addSynchronousStandby(b.owner)
	}

	b.databases[key] = db
	return db
}
