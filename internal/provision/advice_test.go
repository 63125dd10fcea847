package provision_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/provision"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// check runs setup's counterpart with a stream of the outbox's own.
func (o outbox) check(t *testing.T, natsURL string) provision.Findings {
	t.Helper()
	ctx := testenv.Context(t, testenv.Deadline)
	o.opts.StreamSpec = jsadmin.StreamSpec{Name: o.opts.Slot, Subjects: []string{"outbox.>"}}
	findings, err := provision.Check(ctx, o.connect(t), sink.ClientConfig{URL: natsURL}, o.opts)
	if err != nil {
		t.Fatal(err)
	}
	return findings
}

func TestCheckFindsWhatStopsEventsLater(t *testing.T) {
	server := testenv.NATS(t)
	js := testenv.JetStream(t, server.URL())
	for _, tc := range []struct {
		code, fix string
		level     provision.Level
		spoil     []string
		stream    func(*jetstream.StreamConfig)
		since     int
	}{
		{code: "table-ok", level: provision.LevelOK},
		{code: "stream-ok", level: provision.LevelOK},
		{code: "server-wal-limit", level: provision.LevelWarn, fix: "ALTER SYSTEM SET max_slot_wal_keep_size"},
		{code: "slot-missing", level: provision.LevelFail, spoil: []string{"SELECT pg_drop_replication_slot('{slot}')"},
			fix: "outbox-cdc recover"},
		{code: "publication-row-filter", level: provision.LevelWarn, since: 15,
			spoil: []string{"ALTER PUBLICATION {slot} SET TABLE outbox WHERE (id > 5), outbox_replay"},
			fix:   "ALTER PUBLICATION {slot} SET TABLE public.outbox, public.outbox_replay"},
		{code: "table-identity", level: provision.LevelFail,
			spoil: []string{"ALTER TABLE outbox DROP CONSTRAINT outbox_pkey", "CREATE PUBLICATION other FOR TABLE outbox"},
			fix:   "ALTER TABLE public.outbox REPLICA IDENTITY FULL"},
		{code: "stream-async", level: provision.LevelWarn, fix: "--stream", stream: func(c *jetstream.StreamConfig) {
			c.AllowAtomicPublish = false
			c.PersistMode = jetstream.AsyncPersistMode
		}},
		{code: "stream-batches", level: provision.LevelWarn, stream: func(c *jetstream.StreamConfig) { c.AllowBatchPublish = false },
			fix: "--allow-fast"},
		{code: "stream-unusable", level: provision.LevelFail, stream: func(c *jetstream.StreamConfig) { c.Subjects = []string{"other"} },
			fix: "--subjects 'other,outbox.>'"},
		{code: "stream-differs", level: provision.LevelWarn, stream: func(c *jetstream.StreamConfig) { c.Subjects = []string{"outbox.a.>"} },
			fix: "--subjects 'outbox.>'"},
		{code: "stream-differs", level: provision.LevelWarn,
			stream: func(c *jetstream.StreamConfig) { c.Retention = jetstream.InterestPolicy }, fix: "--stream"},
		{code: "stream-differs", level: provision.LevelWarn, stream: func(c *jetstream.StreamConfig) { c.Storage = jetstream.MemoryStorage },
			fix: "--stream"},
		{code: "stream-limit", level: provision.LevelWarn, stream: func(c *jetstream.StreamConfig) { c.MaxMsgs = 9 }, fix: "--max-msgs=-1"},
		{code: "stream-message-size", level: provision.LevelWarn, stream: func(c *jetstream.StreamConfig) { c.MaxMsgSize = 999 },
			fix: "--max-msg-size=-1"},
		{code: "stream-overlap", level: provision.LevelFail, stream: func(c *jetstream.StreamConfig) { c.Name = "OTHER" },
			fix: "--stream OTHER"},
		{code: "schema-incomplete", level: provision.LevelFail, spoil: []string{"DROP TABLE outbox_dead_letter"}, fix: "migrate up"},
		{code: "stream-per-subject", level: provision.LevelWarn, stream: func(c *jetstream.StreamConfig) { c.MaxMsgsPerSubject = 1 },
			fix: "--max-msgs-per-subject=-1"},
		{code: "stream-window", level: provision.LevelWarn, stream: func(c *jetstream.StreamConfig) { c.Duplicates = time.Second },
			fix: "--dupe-window 2m"},
	} {
		if testenv.Postgres(t).Major() < tc.since {
			continue
		}
		o := newOutbox(t)
		cfg := jetstream.StreamConfig{Name: o.opts.Slot, Subjects: []string{"outbox.>"}, AllowBatchPublish: true, AllowAtomicPublish: true}
		if tc.stream != nil {
			tc.stream(&cfg)
		}
		if _, err := js.CreateStream(t.Context(), cfg); err != nil {
			t.Fatal(err)
		}
		o.exec(t, tc.spoil...)
		o.expect(t, o.check(t, server.URL()), tc.level, tc.code, tc.fix)
		testenv.DeleteStream(t, js, cfg.Name)
	}
}

func (o outbox) expect(t *testing.T, findings provision.Findings, level provision.Level, code, fix string) {
	t.Helper()
	fix = strings.ReplaceAll(fix, "{slot}", o.opts.Slot)
	if !slices.ContainsFunc(findings, func(f provision.Finding) bool {
		return string(f.Code) == code && f.Level == level && strings.Contains(f.Fix, fix)
	}) {
		t.Errorf("no %s %s with fix %q in %+v", level, code, fix, findings)
	}
}

func TestCheckFindsDroppedMessages(t *testing.T) {
	server := testenv.NATS(t)
	js := testenv.JetStream(t, server.URL())
	o := newOutbox(t)
	stream, err := js.CreateStream(t.Context(), jetstream.StreamConfig{Name: o.opts.Slot, Subjects: []string{"outbox.>"},
		AllowBatchPublish: true, MaxMsgs: 2})
	if err == nil {
		_, err = stream.CreateConsumer(t.Context(), jetstream.ConsumerConfig{Durable: "billing", AckPolicy: jetstream.AckExplicitPolicy})
	}
	for range 5 {
		if err == nil {
			_, err = js.Publish(t.Context(), "outbox.a", nil)
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	o.expect(t, o.check(t, server.URL()), provision.LevelWarn, "stream-dropped", "nats stream edit "+o.opts.Slot)
}

func TestCheckSaysWhyNATSIsUnknown(t *testing.T) {
	o := newOutbox(t)
	findings := o.check(t, "nats://127.0.0.1:1")
	o.expect(t, findings, provision.LevelFail, "stream-unknown", "")
	o.expect(t, findings, provision.LevelOK, "slot-ok", "")
	if codeOf(findings.Fault()) != "stream-unknown" ||
		findings.Fault().(*fault.Error).Class != fault.Operator { //nolint:errorlint // it is that type
		t.Errorf("%v", findings.Fault())
	}
}

func TestCheckFindsAServerWithoutRoom(t *testing.T) {
	server := testenv.NewPostgres(t, devstack.PostgresOptions{Settings: map[string]string{
		"max_replication_slots": "2", "max_wal_senders": "1", "synchronous_standby_names": "*", "synchronous_commit": "off",
	}})
	o := newOutboxOn(t, server)
	findings := o.check(t, "nats://127.0.0.1:1")
	o.expect(t, findings, provision.LevelWarn, "server-slots", "max_replication_slots")
	o.expect(t, findings, provision.LevelWarn, "server-senders", "max_wal_senders")
	o.expect(t, findings, provision.LevelWarn, "server-synchronous-standby", "synchronous_standby_names")
}

func TestCheckFindsTheWrongWALLevel(t *testing.T) {
	o := newOutbox(t)
	o.url = testenv.NewPostgres(t, devstack.PostgresOptions{Settings: map[string]string{"wal_level": "replica"}}).URL("postgres")
	o.expect(t, o.check(t, "nats://127.0.0.1:1"), provision.LevelFail, "server-wal-level", "SET wal_level = 'logical'")
}

func TestFixesOfMissingRightsWork(t *testing.T) {
	o, role := newOutbox(t), testenv.UniqueName("role")
	o.exec(t, "CREATE ROLE "+role+" LOGIN", "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY")
	limited := outbox{testenv.WithUser(t, o.url, role, ""), o.opts}
	for _, want := range []string{"table-row-security dead-letter-privileges receipt-privileges receipt-privileges schema-privileges " +
		"table-privileges table-privileges server-role", ""} {
		var codes []string
		for _, f := range limited.check(t, "nats://127.0.0.1:1") {
			if strings.Contains(f.Fix, role) {
				codes = append(codes, string(f.Code))
				o.exec(t, f.Fix)
			}
		}
		if got := strings.Join(codes, " "); got != want {
			t.Errorf("found %q, want %q", got, want)
		}
	}
}

func TestCheckFindsAUserWhoMayNotPublish(t *testing.T) {
	t.Parallel()
	server := testenv.NATS(t, `authorization { users: [{user: mute, password: pw, permissions: {publish: {deny: ["outbox.>", "$JS.API.CONSUMER.>"]}}}] }`)
	o, url := newOutbox(t), testenv.WithUser(t, server.URL(), "mute", "pw")
	_, err := testenv.JetStream(t, url).CreateStream(t.Context(), jetstream.StreamConfig{Name: o.opts.Slot, Subjects: []string{"outbox.>"}})
	if err != nil {
		t.Fatal(err)
	}
	findings := o.check(t, url)
	o.expect(t, findings, provision.LevelWarn, "stream-consumers", "nats consumer report")
	o.expect(t, findings, provision.LevelFail, "nats-permission", "allow this user")
}
