package check_test

import (
	"context"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/check"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/replication"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const appendEventSQL = "SELECT outbox_append('order', '1', 'OrderPlaced')"

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

const dropSlotSQL = "SELECT pg_drop_replication_slot('{name}')"

// unreachableNATS is for tests that concern only PostgreSQL.
const unreachableNATS = "nats://127.0.0.1:1"

func checkAll(t *testing.T, o setuptest.Outbox, natsURL string) rules.Findings {
	t.Helper()

	outbox := o.Definition()

	findings, err := check.All(o.Context(), check.Config{
		Load:     func(context.Context, *pg.Conn) (definition.Outbox, error) { return outbox, nil },
		Postgres: pg.Config{URL: o.URL},
		NATS:     sink.ClientConfig{URL: natsURL},
	})
	if err != nil {
		t.Fatal(err)
	}

	for _, finding := range findings {
		isDeadEnd := finding.Level == rules.LevelFail && finding.Fix == ""
		if isDeadEnd || strings.HasPrefix(finding.Fix, "outbox-cdc check") {
			t.Errorf("the fix does not help: %v", finding)
		}
	}

	return findings
}

// expectFinding requires a finding with the level and code, whose fix contains the given text.
func expectFinding(t *testing.T, findings rules.Findings, level rules.Level, code fault.Code, fix string) {
	t.Helper()

	matches := func(f rules.Finding) bool {
		return f.Level == level && f.Code == code && strings.Contains(f.Fix, fix)
	}

	if !slices.ContainsFunc(findings, matches) {
		t.Errorf("no %s %s with fix %q in %v", level, code, fix, findings)
	}
}

// createStream creates the outbox's stream. If change is nil, the stream causes no warnings.
func createStream(t *testing.T, js jetstream.JetStream, name string, change func(*jetstream.StreamConfig)) jetstream.Stream {
	t.Helper()

	cfg := jetstream.StreamConfig{
		Name:               name,
		Subjects:           []string{"outbox.>"},
		AllowBatchPublish:  true,
		AllowAtomicPublish: true,
	}
	if change != nil {
		change(&cfg)
	}

	stream, err := js.CreateStream(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}

	return stream
}

func TestCheckFindsWhatStopsEventsLater(t *testing.T) {
	testenv.Slow(t)

	tests := []struct {
		name       string
		minVersion int
		sql        []string
		stream     func(*jetstream.StreamConfig)
		level      rules.Level
		code       fault.Code
		fix        string
	}{
		{
			name:  "healthy table",
			level: rules.LevelOK,
			code:  fault.CodeTableOK,
		},
		{
			name:  "healthy stream",
			level: rules.LevelOK,
			code:  fault.CodeStreamOK,
		},
		{
			name:  "unlimited WAL retention",
			level: rules.LevelWarn,
			code:  fault.CodeServerWALLimit,
			fix:   "ALTER SYSTEM SET max_slot_wal_keep_size",
		},
		{
			name:  "dropped slot",
			sql:   []string{dropSlotSQL},
			level: rules.LevelFail,
			code:  fault.CodeSlotMissing,
			fix:   "outbox-cdc start",
		},
		{
			name:       "row filter",
			minVersion: 15,
			sql:        []string{"ALTER PUBLICATION {name} SET TABLE outbox WHERE (id > 5)"},
			level:      rules.LevelWarn,
			code:       fault.CodePublicationRowFilter,
			fix:        "ALTER PUBLICATION {name} SET TABLE public.outbox",
		},
		{
			name: "no replica identity",
			sql: []string{
				"ALTER TABLE outbox DROP CONSTRAINT outbox_pkey",
				"CREATE PUBLICATION other FOR TABLE outbox",
			},
			level: rules.LevelFail,
			code:  fault.CodeTableIdentity,
			fix:   "ALTER TABLE public.outbox REPLICA IDENTITY FULL",
		},
		{
			name:  "dropped dead letter table",
			sql:   []string{"DROP TABLE outbox_cdc.outbox_dead_letter"},
			level: rules.LevelFail,
			code:  fault.CodeSchemaDamaged,
			fix:   "migrate up",
		},
		{
			name:  "rows without a backfill",
			sql:   []string{"DELETE FROM outbox_cdc.outbox_source", appendEventSQL},
			level: rules.LevelFail,
			code:  fault.CodeBackfillMissing,
			fix:   "outbox-cdc setup",
		},
		{
			name:  "open incident",
			sql:   []string{"INSERT INTO outbox_cdc.outbox_receipt (source, kind, state, event_ids) VALUES ('{name}', 'incident', 'orphaned', '{a}')"},
			level: rules.LevelFail,
			code:  fault.CodeIncident,
			fix:   "outbox-cdc accept ",
		},
		{
			name:  "shared publication of all operations",
			sql:   []string{"DROP PUBLICATION {name}", "CREATE PUBLICATION {name} FOR ALL TABLES"},
			level: rules.LevelWarn,
			code:  fault.CodePublicationPublish,
			fix:   "keep this publication",
		},
		{
			name: "asynchronous persistence",
			stream: func(c *jetstream.StreamConfig) {
				c.AllowAtomicPublish = false
				c.PersistMode = jetstream.AsyncPersistMode
			},
			level: rules.LevelWarn,
			code:  fault.CodeStreamAsync,
			fix:   "--stream",
		},
		{
			name:   "no fast batches",
			stream: func(c *jetstream.StreamConfig) { c.AllowBatchPublish = false },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamBatches,
			fix:    "--allow-fast",
		},
		{
			name:   "unrelated subjects",
			stream: func(c *jetstream.StreamConfig) { c.Subjects = []string{"other"} },
			level:  rules.LevelFail,
			code:   fault.CodeStreamUnusable,
			fix:    "--subjects 'other,outbox.>'",
		},
		{
			name:   "narrower subjects",
			stream: func(c *jetstream.StreamConfig) { c.Subjects = []string{"outbox.a.>"} },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamDiffers,
			fix:    "--subjects 'outbox.>'",
		},
		{
			name:   "interest retention",
			stream: func(c *jetstream.StreamConfig) { c.Retention = jetstream.InterestPolicy },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamDiffers,
			fix:    "--stream",
		},
		{
			name:   "unreplicated interest stream",
			stream: func(c *jetstream.StreamConfig) { c.Retention = jetstream.InterestPolicy },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamPowerFailure,
			fix:    "sync_interval: always",
		},
		{
			name:   "unreplicated work queue",
			stream: func(c *jetstream.StreamConfig) { c.Retention = jetstream.WorkQueuePolicy },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamPowerFailure,
			fix:    "sync_interval: always",
		},
		{
			name:   "memory storage",
			stream: func(c *jetstream.StreamConfig) { c.Storage = jetstream.MemoryStorage },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamDiffers,
			fix:    "--stream",
		},
		{
			name:   "message limit",
			stream: func(c *jetstream.StreamConfig) { c.MaxMsgs = 9 },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamLimit,
			fix:    "--max-msgs=-1",
		},
		{
			name:   "message size limit",
			stream: func(c *jetstream.StreamConfig) { c.MaxMsgSize = 999 },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamMessageSize,
			fix:    "--max-msg-size=-1",
		},
		{
			name:   "subjects in another stream",
			stream: func(c *jetstream.StreamConfig) { c.Name = "OTHER" },
			level:  rules.LevelFail,
			code:   fault.CodeStreamOverlap,
			fix:    "--subject",
		},
		{
			name:   "limit per subject",
			stream: func(c *jetstream.StreamConfig) { c.MaxMsgsPerSubject = 1 },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamPerSubject,
			fix:    "--max-msgs-per-subject=-1",
		},
		{
			name:   "short duplicate window",
			stream: func(c *jetstream.StreamConfig) { c.Duplicates = time.Second },
			level:  rules.LevelWarn,
			code:   fault.CodeStreamWindow,
			fix:    "--dupe-window 2m",
		},
	}

	server := testenv.NATS(t)
	js := testenv.JetStream(t, server.URL())

	for _, test := range tests {
		if testenv.Postgres(t).Major() < test.minVersion {
			continue
		}

		t.Run(test.name, func(t *testing.T) {
			o := setuptest.New(t)
			o.Exec(test.sql...)

			stream := createStream(t, js, o.Stream, test.stream)
			defer testenv.DeleteStream(t, js, stream.CachedInfo().Config.Name)

			expectFinding(t, checkAll(t, o, server.URL()), test.level, test.code, o.Expand(test.fix))
		})
	}
}

func TestCheckFindsDroppedMessages(t *testing.T) {
	o := setuptest.New(t)
	server := testenv.NATS(t)
	js := testenv.JetStream(t, server.URL())
	stream := createStream(t, js, o.Stream, func(c *jetstream.StreamConfig) { c.MaxMsgs = 2 })

	consumer := jetstream.ConsumerConfig{Durable: "billing", AckPolicy: jetstream.AckExplicitPolicy}
	if _, err := stream.CreateConsumer(t.Context(), consumer); err != nil {
		t.Fatal(err)
	}

	for range 5 {
		if _, err := js.Publish(t.Context(), "outbox.a", nil); err != nil {
			t.Fatal(err)
		}
	}

	expectFinding(t, checkAll(t, o, server.URL()), rules.LevelWarn, fault.CodeStreamDropped, "nats stream edit "+o.Stream)
}

func TestUnreachableNATSIsAFinding(t *testing.T) {
	findings := checkAll(t, setuptest.New(t), unreachableNATS)

	expectFinding(t, findings, rules.LevelFail, fault.CodeNATSUnreachable, "")
	expectFinding(t, findings, rules.LevelOK, fault.CodeSlotOK, "")

	failure := fault.Classify(findings.Fault())
	if failure.Code != fault.CodeNATSUnreachable || failure.Class != fault.Operator {
		t.Errorf("got %v, want an operator error with code %s", failure, fault.CodeNATSUnreachable)
	}
}

func TestLostConnectionIsReportedAsAnOutage(t *testing.T) {
	o := setuptest.New(t)
	outbox := o.Definition()

	findings, err := check.All(t.Context(), check.Config{
		Load: func(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
			return outbox, conn.Close(ctx)
		},
		Postgres: pg.Config{URL: o.URL},
		NATS:     sink.ClientConfig{URL: unreachableNATS},
	})
	if err != nil {
		t.Fatal(err)
	}

	expectFinding(t, findings, rules.LevelFail, fault.CodePostgresUnreachable, "PostgreSQL is running")
}

func TestCheckFindsRiskyReplicationSettings(t *testing.T) {
	testenv.Slow(t)

	server := testenv.CopyPostgres(t, map[string]string{
		"max_replication_slots":     "2",
		"max_wal_senders":           "1",
		"synchronous_standby_names": "*",
		"synchronous_commit":        "off",
		"max_slot_wal_keep_size":    "64MB",
	})
	o := setuptest.Empty(t, server)
	o.MustSetup()

	findings := checkAll(t, o, unreachableNATS)

	expectFinding(t, findings, rules.LevelWarn, fault.CodeServerSlots, "max_replication_slots")
	expectFinding(t, findings, rules.LevelWarn, fault.CodeServerSenders, "max_wal_senders")
	expectFinding(t, findings, rules.LevelWarn, fault.CodeServerSynchronousStandby, "synchronous_standby_names")
	if findings.Has(fault.CodeSlotHeadroom) {
		t.Errorf("a new slot is already at risk: %v", findings)
	}

	// Use up three of the four WAL segments, the other slot and the only WAL sender.
	for range 3 {
		o.Exec("SELECT pg_logical_emit_message(true, '', '')", "SELECT pg_switch_wal()")
	}
	o.Exec("SELECT pg_create_physical_replication_slot('other')")

	testenv.Eventually(t, testenv.Timeout, func() error {
		sender, err := replication.Connect(o.Context(), replication.Config{URL: o.URL}, "other")
		if err == nil {
			t.Cleanup(sender.Close)
		}

		return err
	})

	findings = checkAll(t, o, unreachableNATS)

	expectFinding(t, findings, rules.LevelWarn, fault.CodeSlotHeadroom, "max_slot_wal_keep_size")
	expectFinding(t, findings, rules.LevelFail, fault.CodeServerSlots, "max_replication_slots")
	expectFinding(t, findings, rules.LevelFail, fault.CodePostgres, "")
}

func TestCheckFindsTheWrongWALLevel(t *testing.T) {
	testenv.Slow(t)

	server := testenv.CopyPostgres(t, map[string]string{"wal_level": "replica"})

	findings := checkAll(t, setuptest.Empty(t, server), unreachableNATS)

	expectFinding(t, findings, rules.LevelFail, fault.CodeServerWALLevel, "SET wal_level = 'logical'")
}

func TestCheckFindsMissingNATSPermissions(t *testing.T) {
	t.Parallel()

	server := testenv.NATS(t, `authorization {
		users: [{user: mute, password: pw, permissions: {publish: {deny: ["outbox.>", "$JS.API.CONSUMER.>"]}}}]
	}`)
	natsURL := testenv.WithUser(t, server.URL(), "mute", "pw")

	o := setuptest.New(t)
	createStream(t, testenv.JetStream(t, natsURL), o.Stream, func(c *jetstream.StreamConfig) {
		c.AllowBatchPublish = false
		c.AllowAtomicPublish = false
	})

	findings := checkAll(t, o, natsURL)

	expectFinding(t, findings, rules.LevelWarn, fault.CodeStreamConsumers, "nats consumer report")
	expectFinding(t, findings, rules.LevelFail, fault.CodeNATSPermission, "allow this user")
}

func TestCheckReportsOnBothServers(t *testing.T) {
	testenv.Slow(t)

	const noInbox = `authorization { users: [{user: u, password: pw, permissions: {subscribe: {deny: ["_INBOX.>"]}}}] }`

	const noJetStream = `accounts {
		WITH { jetstream: enabled, users: [{user: with, password: pw}] }
		WITHOUT { users: [{user: without, password: pw}] }
	}`

	t.Parallel()

	o := setuptest.New(t)
	accounts := testenv.NATS(t, noJetStream).URL()
	workingNATS := testenv.WithUser(t, accounts, "with", "pw")
	createStream(t, testenv.JetStream(t, workingNATS), o.Stream, nil)

	for name, test := range map[string]struct {
		postgres, nats string
		want           []fault.Code
	}{
		"both unreachable": {
			testenv.WithAddress(t, o.URL, "127.0.0.1:1"), unreachableNATS,
			[]fault.Code{fault.CodePostgresUnreachable, fault.CodeNATSUnreachable},
		},
		"unknown database": {
			testenv.Postgres(t).URL("unknown"), workingNATS,
			[]fault.Code{fault.CodePostgres},
		},
		"pooler": {
			testenv.PgBouncer(t, o.URL), workingNATS,
			[]fault.Code{fault.CodePooler},
		},
		"no JetStream": {
			o.URL, testenv.WithUser(t, accounts, "without", "pw"),
			[]fault.Code{fault.CodeSlotOK, fault.CodeStreamError},
		},
		"no inbox": {
			o.URL, testenv.WithUser(t, testenv.NATS(t, noInbox).URL(), "u", "pw"),
			[]fault.Code{fault.CodeSlotOK, fault.CodeNATSPermission},
		},
	} {
		t.Run(name, func(t *testing.T) {
			broken := o
			broken.URL = test.postgres

			findings := checkAll(t, broken, test.nats)
			for _, code := range test.want {
				if !findings.Has(code) {
					t.Errorf("no %s in %v", code, findings)
				}
			}

			if findings.Fault() == nil {
				t.Errorf("the check passed: %v", findings)
			}
		})
	}
}
