package e2e

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// outbox is the main fixture: an outbox table with its slot and stream.
type outbox struct {
	tb     testing.TB
	slot   string
	stream string
	table  string // Quoted as in SQL.

	// The test itself connects to these URLs.
	databaseURL string
	natsURL     string

	// Commands connect to these URLs, which may name a proxy or another user.
	forwarderDatabaseURL string
	forwarderNATSURL     string

	// definition has the flags that setup gets in addition to the table, the stream and a subject.
	definition []string

	// These flags and environment variables are added to every command.
	flags []string
	env   []string
}

// newOutbox creates a database on the shared PostgreSQL server and runs setup. Options are applied
// first, so they may create the table.
func newOutbox(tb testing.TB, natsURL string, options ...func(*outbox)) *outbox {
	tb.Helper()
	return newOutboxOn(tb, testenv.Postgres(tb), natsURL, options...)
}

func newOutboxOn(tb testing.TB, cluster *testenv.Cluster, natsURL string, options ...func(*outbox)) *outbox {
	tb.Helper()

	o := &outbox{
		tb:          tb,
		databaseURL: cluster.NewDatabase(tb),
		natsURL:     natsURL,
		slot:        testenv.UniqueName("ob"),
		stream:      testenv.UniqueName("OB"),
		table:       "public.outbox",
	}

	for _, option := range options {
		option(o)
	}

	o.bypassProxies()
	o.run("setup").WaitExit(0, testenv.Timeout)
	return o
}

// definedWith adds flags to setup, and to no other command.
func definedWith(flags ...string) func(*outbox) {
	return func(o *outbox) { o.definition = append(o.definition, flags...) }
}

// withTable creates the outbox table with custom statements.
func withTable(statements ...string) func(*outbox) {
	return func(o *outbox) { o.exec(statements...) }
}

// run starts a command, inserting this outbox's flags after the command's name.
func (o *outbox) run(args ...string) *testenv.Program {
	o.tb.Helper()

	words := 1
	if slices.Contains([]string{"accept", "dead-letter", "publication", "slot", "migrate"}, args[0]) {
		words = 2
	}

	flags := []string{
		"--database-url", o.forwarderDatabaseURL,
		"--nats-url", o.forwarderNATSURL,
		"--slot", o.slot,
	}

	// All other commands have to load the definition.
	defines := args[0] == "setup" || slices.Contains(args, "--setup")
	if defines && !slices.Contains(args, "--update") {
		flags = append(flags, "--stream", o.stream, "--table", o.table, "--subject", o.stream+".{aggregate_type}.{event_type}")
		flags = append(flags, o.definition...)
	}

	args = slices.Concat(args[:words], flags, o.flags, args[words:])
	return testenv.RunCommand(o.tb, testenv.Command{Path: testenv.Binary(o.tb), Args: args, Env: o.env})
}

// grantAllSQL gives a role every privilege on the outbox and on the forwarder's own tables.
func grantAllSQL(role string) string {
	return fmt.Sprintf("GRANT USAGE ON SCHEMA outbox_cdc TO %s; GRANT ALL ON ALL TABLES IN SCHEMA public, outbox_cdc TO %[1]s", role)
}

// update changes the definition.
func (o *outbox) update(flags ...string) {
	o.tb.Helper()
	o.run(append([]string{"setup", "--update"}, flags...)...).WaitExit(exitOK, testenv.Timeout)
}

// exec runs statements.
func (o *outbox) exec(statements ...string) {
	o.tb.Helper()

	testenv.Exec(o.tb, o.databaseURL, statements...)
}

// query returns the first column of a query.
func (o *outbox) query(sql string, args ...any) []string {
	o.tb.Helper()
	return testenv.Query(o.tb, o.databaseURL, sql, args...)
}

// value returns the only value of a query.
func (o *outbox) value(sql string, args ...any) string {
	o.tb.Helper()

	values := o.query(sql, args...)
	if len(values) != 1 {
		o.tb.Fatalf("%s: %d rows, want 1", sql, len(values))
	}

	return values[0]
}

// connect opens a session that is closed after the test.
func (o *outbox) connect() *pgx.Conn {
	o.tb.Helper()
	return testenv.Connect(o.tb, o.databaseURL)
}

// setDatabase changes a setting for new sessions of this outbox's database.
func (o *outbox) setDatabase(name, value string) {
	o.tb.Helper()

	o.exec(fmt.Sprintf("ALTER DATABASE %s SET %s = '%s'", testenv.DatabaseName(o.tb, o.databaseURL), name, value))
}

// insert commits n events, each in its own transaction.
func (o *outbox) insert(aggregate string, n int) {
	o.tb.Helper()

	const insertSQL = `
		DO $$ BEGIN
			FOR i IN 1..%d LOOP
				INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
				VALUES ('order', '%s', i, 'placed', jsonb_build_object('n', i));
				COMMIT;
			END LOOP;
		END $$`

	o.exec(fmt.Sprintf(insertSQL, n, o.table, aggregate))
}

// insertTx commits n events in one transaction.
func (o *outbox) insertTx(aggregate string, n int) {
	o.tb.Helper()

	const insertSQL = `
		INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', '%s', i, 'placed', jsonb_build_object('n', i)
		FROM generate_series(1, %d) i`

	o.exec(fmt.Sprintf(insertSQL, o.table, aggregate, n))
}

// insertEvent commits one event and returns its id.
func (o *outbox) insertEvent(aggregate, payload string, topic ...string) string {
	o.tb.Helper()

	const insertSQL = `
		INSERT INTO %s (aggregate_type, aggregate_id, event_type, topic, payload)
		VALUES ('order', $1, 'placed', nullif($2, ''), $3::text::jsonb)
		RETURNING event_id::text`

	return o.value(fmt.Sprintf(insertSQL, o.table), aggregate, strings.Join(topic, ""), payload)
}

// rows returns the table's event IDs, ordered by row ID.
func (o *outbox) rows() []string {
	o.tb.Helper()
	return o.query("SELECT event_id::text FROM " + o.table + " ORDER BY id")
}

// emitMarkerSQL returns an LSN after every earlier commit. The message is transactional because an
// idle server can otherwise take seconds to flush it.
const emitMarkerSQL = "SELECT pg_logical_emit_message(true, 'test', '')::text"

// waitConfirmed waits until the slot has confirmed every transaction committed so far, and no event is
// owed. Unlike deliverAll, it tolerates a gap and a slot that is being replaced.
func (o *outbox) waitConfirmed() {
	o.tb.Helper()

	const confirmedSQL = "SELECT confirmed_flush_lsn >= $1::text::pg_lsn FROM pg_replication_slots WHERE slot_name = $2"

	markerLSN := o.value(emitMarkerSQL)
	testenv.Eventually(o.tb, 4*testenv.Timeout, func() error {
		ctx := testenv.Context(o.tb, testenv.Timeout)
		confirmed, err := testenv.TryQuery(ctx, o.databaseURL, confirmedSQL, markerLSN, o.slot)
		if err != nil {
			return err
		}
		if !slices.Equal(confirmed, []string{"t"}) {
			return fmt.Errorf("slot %s has not confirmed %s: %v", o.slot, markerLSN, confirmed)
		}

		return o.checkNothingOwed(ctx)
	})
}

// checkNothingOwed returns an error while any leader has yet to publish events from a table.
func (o *outbox) checkNothingOwed(ctx context.Context) error {
	const ledgersSQL = "SELECT oid::regclass::text FROM pg_class WHERE relname = 'outbox_receipt'"

	ledgers, err := testenv.TryQuery(ctx, o.databaseURL, ledgersSQL)
	if err != nil {
		return err
	}

	for _, ledger := range ledgers {
		owed, err := testenv.TryQuery(ctx, o.databaseURL, "SELECT id::text FROM "+ledger+" WHERE state = 'owed'")
		if err != nil {
			return err
		}
		if len(owed) > 0 {
			return fmt.Errorf("%s has %d owed receipts", ledger, len(owed))
		}
	}

	return nil
}

// confirmed returns the slot's confirmed LSN.
func (o *outbox) confirmed() pglogrepl.LSN {
	o.tb.Helper()

	const sql = "SELECT confirmed_flush_lsn::text FROM pg_replication_slots WHERE slot_name = $1"
	return parseLSN(o.tb, o.value(sql, o.slot))
}

func parseLSN(tb testing.TB, text string) pglogrepl.LSN {
	tb.Helper()

	lsn, err := pglogrepl.ParseLSN(text)
	if err != nil {
		tb.Fatalf("position %q: %v", text, err)
	}

	return lsn
}

// waitStatusUpdates waits until the server has received n more standby status updates.
func (o *outbox) waitStatusUpdates(n int) {
	o.tb.Helper()

	const replyTimeSQL = `
		SELECT r.reply_time::text
		FROM pg_replication_slots s
		JOIN pg_stat_replication r ON r.pid = s.active_pid
		WHERE s.slot_name = $1`

	replyTime := func() string { return strings.Join(o.query(replyTimeSQL, o.slot), "") }

	last := replyTime()
	for range n {
		testenv.Eventually(o.tb, testenv.Timeout, func() error {
			now := replyTime()
			if now == "" || now == last {
				return fmt.Errorf("no new status update on slot %s: reply time is %q", o.slot, now)
			}

			last = now
			return nil
		})
	}
}

// walsenderPID returns the PID of the walsender that holds the slot, or "" if the slot is inactive.
func (o *outbox) walsenderPID() string {
	o.tb.Helper()

	const sql = "SELECT active_pid::text FROM pg_replication_slots WHERE slot_name = $1 AND active"
	return strings.Join(o.query(sql, o.slot), "")
}
