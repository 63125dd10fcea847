//go:build soak

package operations

import (
	"fmt"
	"slices"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// outboxSetup is a way to run an outbox. Each departs from the standard setup in one respect. Unless it is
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

	isReplicated   bool
	isPartitioned  bool
	areRowsDeleted bool
	isStreamShared bool
	isWorkQueue    bool
}

var standardSetup = outboxSetup{name: "standard", sequenceColumn: "id"}

var otherSetups = []outboxSetup{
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

func (setup outboxSetup) isStandard() bool { return setup.name == standardSetup.name }

// ofBystander returns the setup of the second outbox.
func (setup outboxSetup) ofBystander() outboxSetup {
	if setup.isStreamShared {
		return setup
	}

	return standardSetup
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

// limits are the rounds that docs/limitations.md names as limits, and that are therefore not drawn.
var limits = [][]string{
	// "A renamed table is followed only until it is replaced."
	{"rename the table", "rebuild the table"},
	{"rename the table", "recreate the table"},

	// "Two kinds of damage need the steps of both." These can take more than five.
	{"delete the stream", "rebuild the table"},
	{"delete the stream", "recreate the table"},
	{"rebuild the table", "delete the stream"},
	{"recreate the table", "delete the stream"},
}

func (r round) isLimit() bool {
	hasName := func(o operation, name string) bool { return o.name == name }

	return slices.ContainsFunc(limits, func(names []string) bool { return slices.EqualFunc(r, names, hasName) })
}
