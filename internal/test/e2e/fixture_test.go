package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/drill"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// outbox is one outbox with its slot and stream.
type outbox struct {
	tb          testing.TB
	databaseURL string // for the test's own statements
	natsURL     string
	slot        string
	stream      string
	table       string   // as SQL
	flags       []string // more flags for all commands
	env         []string // and more variables
	// What the commands connect to, where that differs (a proxy, another user).
	forwarderDatabaseURL string
	forwarderNATSURL     string
}

// newOutbox makes a database with an outbox, publication and slot on the shared PostgreSQL, and a stream.
// Options come before the set-up: they may make the table.
func newOutbox(tb testing.TB, natsURL string, options ...func(*outbox)) *outbox {
	tb.Helper()
	return newOutboxOn(tb, testenv.Postgres(tb), natsURL, options...)
}

func newOutboxOn(tb testing.TB, cluster *testenv.Cluster, natsURL string, options ...func(*outbox)) *outbox {
	tb.Helper()
	o := &outbox{
		tb: tb, databaseURL: cluster.NewDatabase(tb), natsURL: natsURL,
		slot: testenv.UniqueName("ob"), stream: testenv.UniqueName("OB"), table: "public.outbox",
	}
	for _, option := range options {
		option(o)
	}
	o.forwarderDatabaseURL, o.forwarderNATSURL = o.databaseURL, o.natsURL
	o.run("setup").WaitExit(0, testenv.Deadline)
	return o
}

// withTable makes the outbox by hand.
func withTable(statements ...string) func(*outbox) { return func(o *outbox) { o.exec(statements...) } }

// run runs a command with this outbox's flags. args begin with its name.
func (o *outbox) run(args ...string) *testenv.Program {
	o.tb.Helper()
	words := 1
	if slices.Contains([]string{"dead-letter", "publication", "slot", "migrate"}, args[0]) {
		words = 2
	}
	flags := []string{
		"--database-url", o.forwarderDatabaseURL, "--nats-url", o.forwarderNATSURL,
		"--slot", o.slot, "--stream", o.stream, "--table", o.table, "--subject", o.stream + ".{aggregate_type}.{event_type}",
	}
	args = slices.Concat(args[:words], flags, o.flags, args[words:])
	return testenv.RunCommand(o.tb, testenv.Command{Path: testenv.Binary(o.tb), Args: args, Env: o.env})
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

// insert commits n events one by one.
func (o *outbox) insert(aggregate string, n int) {
	o.tb.Helper()
	o.exec(fmt.Sprintf(`DO $$ BEGIN FOR i IN 1..%d LOOP
		INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		VALUES ('order', '%s', i, 'placed', jsonb_build_object('n', i)); COMMIT; END LOOP; END $$`, n, o.table, aggregate))
}

// insertTx commits n events in one transaction.
func (o *outbox) insertTx(aggregate string, n int) {
	o.tb.Helper()
	o.exec(fmt.Sprintf(`INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', '%s', i, 'placed', jsonb_build_object('n', i) FROM generate_series(1, %d) i`, o.table, aggregate, n))
}

// insertEvent commits one event and returns its id.
func (o *outbox) insertEvent(aggregate, payload string, topic ...string) string {
	o.tb.Helper()
	return o.value("INSERT INTO "+o.table+` (aggregate_type, aggregate_id, event_type, topic, payload)
		VALUES ('order', $1, 'placed', nullif($2, ''), $3::text::jsonb) RETURNING event_id::text`, aggregate, strings.Join(topic, ""), payload)
}

// rows returns the event ids of the table in the order of its rows.
func (o *outbox) rows() []string {
	o.tb.Helper()
	return o.query("SELECT event_id::text FROM " + o.table + " ORDER BY id")
}

// stored returns the stream's messages.
func (o *outbox) stored() []testenv.Message {
	o.tb.Helper()
	return testenv.DumpStream(o.tb, o.natsURL, o.stream)
}

// ours returns the messages of the stream that this outbox published.
func (o *outbox) ours() []testenv.Message {
	o.tb.Helper()
	return slices.DeleteFunc(o.stored(), func(m testenv.Message) bool { return m.Header.Get("Outbox-Source") == "" })
}

// state asks how much the stream holds. It may fail while a cluster has no leader.
func (o *outbox) state(js jetstream.JetStream) (jetstream.StreamState, error) {
	ctx, cancel := context.WithTimeout(o.tb.Context(), 5*time.Second)
	defer cancel()
	s, err := js.Stream(ctx, o.stream)
	if err != nil {
		return jetstream.StreamState{}, err
	}
	return s.CachedInfo().State, nil
}

// waitStored waits until the stream holds at least n messages.
func (o *outbox) waitStored(n int) {
	o.tb.Helper()
	js := testenv.JetStream(o.tb, o.natsURL)
	testenv.Eventually(o.tb, 4*testenv.Deadline, func() error {
		state, err := o.state(js)
		if err == nil && state.Msgs < uint64(n) {
			err = fmt.Errorf("stream %s holds %d messages, want %d", o.stream, state.Msgs, n)
		}
		return err
	})
}

// waitConfirmed waits until the slot has confirmed everything that is committed now. The mark is a
// transaction of its own: an idle server does not flush the last WAL for seconds.
func (o *outbox) waitConfirmed() {
	o.tb.Helper()
	mark := o.value("SELECT pg_logical_emit_message(true, 'test', '')::text")
	testenv.Eventually(o.tb, 4*testenv.Deadline, func() error {
		confirmed, err := testenv.TryQuery(testenv.Context(o.tb, testenv.Deadline), o.databaseURL,
			"SELECT confirmed_flush_lsn >= $1::text::pg_lsn FROM pg_replication_slots WHERE slot_name = $2", mark, o.slot)
		if err == nil && (len(confirmed) == 0 || confirmed[0] != "t") {
			err = fmt.Errorf("slot %s has not confirmed %s: %v", o.slot, mark, confirmed)
		}
		return err
	})
}

// confirmed returns the slot's position.
func (o *outbox) confirmed() pglogrepl.LSN {
	o.tb.Helper()
	return parseLSN(o.tb, o.value("SELECT confirmed_flush_lsn::text FROM pg_replication_slots WHERE slot_name = $1", o.slot))
}

func parseLSN(tb testing.TB, text string) pglogrepl.LSN {
	tb.Helper()
	lsn, err := pglogrepl.ParseLSN(text)
	if err != nil {
		tb.Fatalf("position %q: %v", text, err)
	}
	return lsn
}

// waitStatuses waits until the server has read n more status messages of the forwarder.
func (o *outbox) waitStatuses(n int) {
	o.tb.Helper()
	replyTime := func() string {
		return strings.Join(o.query(`SELECT r.reply_time::text FROM pg_replication_slots s
			JOIN pg_stat_replication r ON r.pid = s.active_pid WHERE s.slot_name = $1`, o.slot), "")
	}
	for last := replyTime(); n > 0; n-- {
		testenv.Eventually(o.tb, testenv.Deadline, func() error {
			now := replyTime()
			if now == "" || now == last {
				return fmt.Errorf("the last status message of slot %s is of %q", o.slot, now)
			}
			last = now
			return nil
		})
	}
}

// holder returns the process id of the walsender that holds the slot, "" when nobody does.
func (o *outbox) holder() string {
	o.tb.Helper()
	return strings.Join(o.query("SELECT active_pid::text FROM pg_replication_slots WHERE slot_name = $1 AND active", o.slot), "")
}

// expectAll checks that the stream holds exactly the rows of the table: each once, in the order of the
// table's ids (which is the commit order as long as one session writes), with positions that grow.
func (o *outbox) expectAll() {
	o.tb.Helper()
	o.expectStored(o.rows()...)
}

// expectStored checks that the stream holds just these events of ours, in this order.
func (o *outbox) expectStored(ids ...string) {
	o.tb.Helper()
	o.waitStored(len(ids))
	messages := o.ours()
	if got := testenv.MessageIDs(messages); !slices.Equal(got, ids) {
		o.tb.Fatalf("stream holds %s, want %s", summary(got), summary(ids))
	}
	o.expectPositionsGrow(messages)
}

// expectCommitOrder is expectAll for rows of several sessions, whose ids and commits differ in order.
func (o *outbox) expectCommitOrder() {
	o.tb.Helper()
	o.waitConfirmed()
	messages := o.ours()
	o.expectPositionsGrow(messages)
	o.expectEachRowInOrder(messages)
}

// expectEachRowInOrder checks that the messages are the rows of the table. The drill's checker follows the versions of
// each aggregate.
func (o *outbox) expectEachRowInOrder(messages []testenv.Message) {
	o.tb.Helper()
	checkers := map[string]*drill.Checker{}
	for _, m := range messages {
		var event struct {
			AggregateID      string `json:"aggregateId"`
			AggregateVersion int64  `json:"aggregateVersion"`
		}
		if err := json.Unmarshal(m.Data, &event); err != nil {
			o.tb.Fatalf("message %d: %v", m.Sequence, err)
		}
		if checkers[event.AggregateID] == nil {
			checkers[event.AggregateID] = drill.NewChecker()
		}
		checkers[event.AggregateID].Add(event.AggregateVersion)
	}
	for aggregate, checker := range checkers {
		if found := checker.Findings(0); found != (drill.Findings{}) {
			o.tb.Errorf("aggregate %s: %s", aggregate, found)
		}
	}
	got, want := slices.Sorted(slices.Values(testenv.MessageIDs(messages))), slices.Sorted(slices.Values(o.rows()))
	if !slices.Equal(got, want) {
		o.tb.Fatalf("stream holds %s, want %s", summary(got), summary(want))
	}
}

func (o *outbox) expectPositionsGrow(messages []testenv.Message) {
	o.tb.Helper()
	last := map[string]decode.Position{}
	for _, m := range messages {
		p, source := position(o.tb, m), m.Header.Get("Outbox-Source")
		if p.Compare(last[source]) <= 0 {
			o.tb.Fatalf("message %d has position %s behind %s", m.Sequence, p, last[source])
		}
		last[source] = p
	}
}

// position is the position that a message carries.
func position(tb testing.TB, m testenv.Message) decode.Position {
	tb.Helper()
	p, err := decode.ParsePosition(m.Header.Get("Outbox-Position"))
	if err != nil {
		tb.Fatalf("message %d: %v", m.Sequence, err)
	}
	return p
}

func summary(ids []string) string {
	distinct := slices.Compact(slices.Sorted(slices.Values(ids)))
	return fmt.Sprintf("%d events (%d distinct) %v...", len(ids), len(distinct), ids[:min(len(ids), 12)])
}

// updateStream changes the stream's configuration.
func (o *outbox) updateStream(change func(*jetstream.StreamConfig)) {
	o.tb.Helper()
	js := testenv.JetStream(o.tb, o.natsURL)
	cfg := o.streamConfig(js)
	change(&cfg)
	if _, err := js.UpdateStream(testenv.Context(o.tb, testenv.Deadline), cfg); err != nil {
		o.tb.Fatal(err)
	}
}

func (o *outbox) streamConfig(js jetstream.JetStream) jetstream.StreamConfig {
	o.tb.Helper()
	s, err := js.Stream(testenv.Context(o.tb, testenv.Deadline), o.stream)
	if err != nil {
		o.tb.Fatal(err)
	}
	return s.CachedInfo().Config
}

// remakeStream deletes the stream and makes it again with a changed configuration.
func (o *outbox) remakeStream(change func(*jetstream.StreamConfig)) {
	o.tb.Helper()
	js := testenv.JetStream(o.tb, o.natsURL)
	cfg := o.streamConfig(js)
	testenv.DeleteStream(o.tb, js, o.stream)
	change(&cfg)
	testenv.Eventually(o.tb, 2*testenv.Deadline, func() error {
		ctx, cancel := context.WithTimeout(o.tb.Context(), 5*time.Second) // a cluster without a leader never answers
		defer cancel()
		_, err := js.CreateStream(ctx, cfg)
		return err
	})
}

// shortWindow makes the stream forget message ids almost at once, so that nothing but the stream itself
// tells what is stored. nats-server takes no less.
func shortWindow(cfg *jetstream.StreamConfig) { cfg.Duplicates = 100 * time.Millisecond }

// full makes the stream take n messages and refuse the rest.
func full(n int64) func(*jetstream.StreamConfig) {
	return func(cfg *jetstream.StreamConfig) { cfg.Discard, cfg.MaxMsgs = jetstream.DiscardNew, n }
}
