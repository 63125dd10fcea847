//go:build soak

package operations

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// outboxSetup is a way to run an outbox. Only the standard setup has a synchronous standby server. Unless a setup is
// replicated, a single nats-server stands in for three: it loses what it has acknowledged only by an operation.
type outboxSetup struct {
	name string

	// createTableSQL is empty if setup creates the table.
	createTableSQL string

	// flags are given to the first setup.
	flags []string

	// These name the columns, where they differ from those of the standard table.
	idColumn      string
	payloadColumn string

	// sequenceColumn is the identity column, if there is one.
	sequenceColumn string

	// isStandard means that it meets every requirement of docs/guarantees.md.
	isStandard bool

	// isDefault means that the table and the stream are as setup creates them, and that only outbox-cdc deletes rows.
	// The forwarder then knows what has happened to each event, so the oracle checks what status reports.
	isDefault bool

	isReplicated   bool
	isPartitioned  bool
	areRowsDeleted bool
	isStreamShared bool
	isWorkQueue    bool
}

var (
	standardSetup     = outboxSetup{name: "standard", sequenceColumn: "id", isStandard: true, isDefault: true, isReplicated: true}
	singleServerSetup = outboxSetup{name: "single NATS server", sequenceColumn: "id", isDefault: true}
)

var otherSetups = []outboxSetup{
	{name: "asynchronous standby", sequenceColumn: "id", isDefault: true, isReplicated: true},
	singleServerSetup,
	{
		name:           "serial IDs",
		sequenceColumn: "event_id",
		createTableSQL: `
			CREATE TABLE outbox (
				event_id       bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
				aggregate_type text,
				aggregate_id   text,
				event_type     text,
				payload        jsonb
			)`,
	},
	{
		name:           "partitions",
		sequenceColumn: "id",
		isPartitioned:  true,
		createTableSQL: `
			CREATE TABLE outbox (
				id             bigint GENERATED ALWAYS AS IDENTITY,
				event_id       uuid NOT NULL DEFAULT gen_random_uuid(),
				aggregate_type text,
				aggregate_id   text,
				event_type     text,
				payload        jsonb,
				occurred_at    timestamptz NOT NULL DEFAULT now(),
				PRIMARY KEY (event_id, occurred_at)
			) PARTITION BY RANGE (occurred_at);
			CREATE INDEX ON outbox (occurred_at)`,
	},
	{
		name:          "adopted table",
		idColumn:      "id",
		payloadColumn: "body",
		flags:         []string{"--columns", "event_id=id,payload=body,occurred_at=created_at", "--backfill", "none"},
		createTableSQL: `
			CREATE TABLE outbox (
				id             uuid PRIMARY KEY DEFAULT gen_random_uuid(),
				aggregate_type text,
				aggregate_id   text,
				event_type     text,
				body           jsonb,
				created_at     timestamptz NOT NULL DEFAULT now(),
				sent_at        timestamptz
			);
			INSERT INTO outbox (aggregate_type, aggregate_id, event_type, body, created_at, sent_at)
			SELECT 'order', 'former', 'placed', '{"history": true}', now() - interval '1 day', now()
			FROM generate_series(1, 100)`,
	},
	{name: "rows deleted at once", sequenceColumn: "id", areRowsDeleted: true},
	{name: "shared stream", sequenceColumn: "id", isStreamShared: true},
	{name: "work queue", sequenceColumn: "id", isWorkQueue: true, flags: []string{"--no-stream"}},
}

// ofBystander returns the setup of the second outbox.
func (setup outboxSetup) ofBystander() outboxSetup {
	if setup.isDefault || setup.isStreamShared {
		return setup
	}

	return singleServerSetup
}

// configureStandardPostgres writes to postgresql.conf, because every base backup and promotion keeps that file. So
// the commits of each new primary wait until an operation has given it a standby server.
func (s *site) configureStandardPostgres() {
	// A standby server without an application_name is called walreceiver.
	const settings = `
		synchronous_standby_names = 'walreceiver'
		max_slot_wal_keep_size = '1GB'
	`

	for _, server := range []*testenv.Cluster{s.Standby, s.Primary} {
		file := filepath.Join(server.DataDir(), "postgresql.conf")

		config, err := os.ReadFile(file)
		if err != nil {
			s.t.Fatal(err)
		}

		e2e.Write(s.t, file, append(config, settings...))
		server.Reload(s.t)
	}

	// It is the checkpointer that makes commits wait, once it has read the setting.
	s.Exec("CHECKPOINT")
}

// expectStandardSetup checks that no operation or hint has left the seed with weaker servers.
func (s *site) expectStandardSetup() {
	s.t.Helper()

	s.ExpectValue("walreceiver", "SELECT coalesce(max(application_name), '') FROM pg_stat_replication WHERE sync_state = 'sync'")

	for _, p := range s.pipelines() {
		if replicas := p.readStreamInfo().Config.Replicas; replicas != 3 {
			s.failf("stream %s has %d replicas, want 3", p.Stream, replicas)
		}
	}
}

// prepare creates what has to exist before the first setup.
func (setup outboxSetup) prepare(o *e2e.Outbox) {
	e2e.AsDocumented(o)
	o.Definition = setup.flags

	if setup.createTableSQL != "" {
		o.Exec(setup.createTableSQL)
	}

	if setup.isPartitioned {
		o.Exec(createPartitionsSQL("outbox"))
	}

	if setup.isWorkQueue {
		cfg := jetstream.StreamConfig{
			Name:              o.Stream,
			Subjects:          []string{o.Stream + ".>"},
			Retention:         jetstream.WorkQueuePolicy,
			AllowBatchPublish: true,
		}

		if _, err := testenv.JetStream(o.TB, o.NATSURL).CreateStream(testenv.Context(o.TB, testenv.Timeout), cfg); err != nil {
			o.TB.Fatal(err)
		}
	}
}

// createPartitionsSQL divides a table at the present, so that prune can drop the first partition.
func createPartitionsSQL(table string) string {
	const sql = `
		DO $$
		DECLARE
			boundary timestamptz := now() + interval '5 seconds';
		BEGIN
			EXECUTE format('CREATE TABLE %%s PARTITION OF %[1]s FOR VALUES FROM (MINVALUE) TO (%%L)', '%[2]s_a', boundary);
			EXECUTE format('CREATE TABLE %%s PARTITION OF %[1]s FOR VALUES FROM (%%L) TO (MAXVALUE)', '%[2]s_b', boundary);
		END $$`

	return fmt.Sprintf(sql, table, testenv.UniqueName("part"))
}

// setUpRefunds adds a second outbox to the database.
func (s *site) setUpRefunds(setup outboxSetup) *e2e.Outbox {
	s.t.Helper()

	refunds := *s.Outbox
	refunds.Slot = "refunds"
	refunds.Table = "public.refunds"
	refunds.Definition = nil

	if !setup.isStreamShared {
		refunds.Stream = "REFUNDS"
	}

	refunds.Succeed("setup")

	return &refunds
}

// subscriber is another program that reads a slot and a publication of its own, in the same database.
type subscriber struct {
	database *e2e.Outbox

	// unread counts the rows that it has yet to receive.
	unread int
}

// subscriberName is that of the table and the publication. It is also what an outbox would be called.
const subscriberName = "audit"

func newSubscriber(database *e2e.Outbox) *subscriber {
	const createSQL = `
		CREATE TABLE audit (
			event_id       uuid PRIMARY KEY DEFAULT gen_random_uuid(),
			aggregate_type text DEFAULT 'audit',
			aggregate_id   text DEFAULT '1',
			event_type     text DEFAULT 'written',
			payload        jsonb
		);
		CREATE PUBLICATION audit FOR TABLE audit`

	database.Exec(createSQL)

	s := &subscriber{database: database}
	s.resubscribe()

	return s
}

// resubscribe replaces the slot, after an operation that no slot survives.
func (s *subscriber) resubscribe() {
	s.unread = 0
	s.database.Exec(
		"SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'reader'",
		"SELECT pg_create_logical_replication_slot('reader', 'pgoutput')",
	)
}

func (s *subscriber) write() {
	s.database.Exec("INSERT INTO audit DEFAULT VALUES")
	s.unread++
}

// expectEveryRow writes one more row, and checks that the slot delivers it and all before it.
func (s *subscriber) expectEveryRow() {
	s.database.TB.Helper()

	// A slot that is read through SQL can repeat its changes after a restart.
	const countInsertsSQL = `
		SELECT count(DISTINCT data) >= $1
		FROM pg_logical_slot_get_binary_changes('reader', NULL, NULL, 'proto_version', '1', 'publication_names', 'audit')
		WHERE get_byte(data, 0) = ascii('I')`

	s.write()

	if s.database.Value(countInsertsSQL, s.unread) != "t" {
		s.database.TB.Fatalf("the other program's slot has not delivered all of its %d rows", s.unread)
	}

	s.unread = 0
}
