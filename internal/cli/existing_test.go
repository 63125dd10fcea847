package cli_test

import (
	"cmp"
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// tableShape is an outbox table of another program.
type tableShape struct {
	// table is the name in SQL, and typed the name that the user tries first, if that differs.
	table string
	typed string

	// columns have a default for everything but the payload, so that all shapes insert alike.
	columns string
	payload string

	// markSent is the assignment with which a poller marks a row, if it does.
	markSent string

	wantSubject string

	// want lists further parts of the message.
	want []string
}

const hasTime = `"occurredAt":"2026-02-01T03:04:05.000000Z"`

// tableShapes abbreviates a unique column with a random default as {uuid}, and a fixed time as {time}.
var tableShapes = map[string]tableShape{
	"poller with topic": {
		table: "outbox",
		columns: `id bigserial PRIMARY KEY, aggregate_type text DEFAULT 'order', aggregate_id bigint DEFAULT 7,
			topic text DEFAULT 'order.created', payload jsonb, created_at timestamptz {time}, sent_at timestamptz`,
		markSent:    "sent_at = now()",
		wantSubject: "order.created",
		want:        []string{hasTime, `"eventType":"order.created"`, `"aggregateId":"7"`},
	},
	"poller with topic and status": {
		table: "outbox_events",
		columns: `id text {uuid}, aggregate_id text, aggregate_version bigint DEFAULT 3, topic text DEFAULT 'orders',
			payload jsonb, created_at timestamptz {time}, status text DEFAULT 'pending'`,
		markSent:    "status = 'sent'",
		wantSubject: "orders",
		want:        []string{hasTime, `"aggregateVersion":3`},
	},
	"poller with standard names": {
		table: "outbox",
		columns: `id bigserial PRIMARY KEY, event_id varchar(64) {uuid}, aggregate_type varchar(64) DEFAULT 'order',
			aggregate_id varchar(128), event_type varchar(128) DEFAULT 'placed', payload json, status text DEFAULT 'NEW'`,
		markSent:    "status = 'PUBLISHED'",
		wantSubject: "outbox.order.placed",
	},
	"poller with sequence": {
		table: "outbox",
		columns: `id uuid {uuid}, aggregate_id text, event_type text DEFAULT 'placed', sequence bigint DEFAULT 4,
			payload jsonb, created_at timestamptz {time}, published boolean DEFAULT false`,
		markSent:    "published = true",
		wantSubject: "outbox.placed",
		want:        []string{hasTime, `"aggregateVersion":4`},
	},
	"Debezium Quarkus": {
		table: "outboxevent",
		columns: `id uuid {uuid}, aggregatetype varchar(255) DEFAULT 'order', aggregateid varchar(255) DEFAULT '7',
			type varchar(255) DEFAULT 'placed', timestamp timestamp {time}, payload varchar(8000), tracingspancontext text`,
		wantSubject: "outbox.order.placed",
		want:        []string{`"aggregateId":"7"`, "--columns debezium"},
	},
	"Watermill SQL": {
		table: "watermill_orders",
		columns: `"offset" bigserial, uuid varchar(36) {uuid}, created_at timestamp {time}, payload json,
			metadata json DEFAULT '{"tenant":"a"}', transaction_id xid8 DEFAULT pg_current_xact_id()`,
		wantSubject: "outbox.event",
		want:        []string{"tenant:[a]"},
	},
	"MassTransit": {
		table: `"OutboxMessage"`,
		typed: "OutboxMessage",
		columns: `"SequenceNumber" bigserial, "SentTime" timestamptz NOT NULL {time}, "Headers" text DEFAULT '[]',
			"MessageId" uuid {uuid}, "MessageType" text DEFAULT 'urn:message:Shop:Placed', "Body" text`,
		payload:     `"Body"`,
		wantSubject: "outbox.urn:message:Shop:Placed",
		want:        []string{hasTime},
	},
	"DotNetCore.CAP": {
		table: "cap.published",
		typed: "published",
		columns: `"Id" bigserial PRIMARY KEY, "Version" varchar(20) DEFAULT 'v1', "Name" varchar(200) DEFAULT 'order.placed',
			"Content" text, "Added" timestamp {time}, "StatusName" varchar(50) DEFAULT 'Scheduled'`,
		payload:     `"Content"`,
		markSent:    `"StatusName" = 'Succeeded'`,
		wantSubject: "outbox.order.placed",
	},
	"Spring Modulith": {
		table: "event_publication",
		typed: "event_publications",
		columns: `id uuid {uuid}, listener_id text, event_type text DEFAULT 'shop.Placed', serialized_event text,
			publication_date timestamptz {time}, completion_date timestamptz`,
		payload:     "serialized_event",
		markSent:    "completion_date = now()",
		wantSubject: "outbox.shop.Placed",
		want:        []string{hasTime},
	},
	"Eventuate Tram": {
		table: "message",
		columns: `id varchar(1000) {uuid}, destination text DEFAULT 'orders', headers text DEFAULT '{"tenant":"a"}',
			payload text, published smallint DEFAULT 0, creation_time bigint DEFAULT 1798183191774`,
		markSent:    "published = 1",
		wantSubject: "outbox.orders",
		want:        []string{"tenant:[a]"},
	},
	"pg-transactional-outbox": {
		table: "outbox",
		columns: `id uuid {uuid}, aggregate_type text DEFAULT 'order', aggregate_id text, message_type text DEFAULT 'placed',
			payload jsonb, metadata jsonb DEFAULT '{"tenant":7}', created_at timestamptz {time}, processed_at timestamptz`,
		markSent:    "processed_at = now()",
		wantSubject: "outbox.order.placed",
		want:        []string{hasTime, "tenant:[7]"},
	},
	"Prisma": {
		table: `"OutboxEvent"`,
		typed: "OutboxEvent",
		columns: `id text {uuid}, "aggregateType" text DEFAULT 'order', "aggregateId" text, "eventType" text DEFAULT 'placed',
			payload jsonb, "createdAt" timestamp(3) {time}, "processedAt" timestamp(3)`,
		markSent:    `"processedAt" = now()`,
		wantSubject: "outbox.order.placed",
	},
}

func (s tableShape) createSQL() string {
	defaults := strings.NewReplacer("{uuid}", "UNIQUE DEFAULT gen_random_uuid()", "{time}", "DEFAULT '2026-02-01 03:04:05+00'")

	return fmt.Sprintf("CREATE SCHEMA cap; CREATE TABLE %s (%s)", s.table, defaults.Replace(s.columns))
}

func (s tableShape) insertSQL(name string) string {
	return fmt.Sprintf(`INSERT INTO %s (%s) VALUES ('{"row": "%s"}')`, s.table, cmp.Or(s.payload, "payload"), name)
}

// setupOnlyFlags matches the flags of a suggested command that other commands do not take.
var setupOnlyFlags = regexp.MustCompile(` --(stream-subjects|backfill|backfill-where) ('[^']*'|\\'|[^' ])+`)

func TestExistingTablesWorkAtTheSecondTry(t *testing.T) {
	t.Parallel()

	for name, shape := range tableShapes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			env := newEnvironment(t)
			env.exec(t, shape.createSQL(), shape.insertSQL("sent"))

			wantRows := []string{"new"}
			if shape.markSent != "" {
				env.exec(t, "UPDATE "+shape.table+" SET "+shape.markSent, shape.insertSQL("pending"))
				wantRows = []string{"pending", "new"}
			}

			flags := env.suggestedFlags(t, "--table", cmp.Or(shape.typed, shape.table))
			env.shell(t, "setup "+flags).WaitExit(0, testenv.Timeout)

			env.exec(t, shape.insertSQL("new"))
			env.shell(t, "start --http off "+setupOnlyFlags.ReplaceAllString(flags, ""))

			for i, row := range wantRows {
				message := env.waitMessage(t, i+1)
				if message.Subject != shape.wantSubject {
					t.Errorf("subject %s, want %s", message.Subject, shape.wantSubject)
				}

				got := fmt.Sprintf("%s\n%v\n%s", flags, message.Header, message.Data)
				for _, want := range append([]string{`"payload":{"row": "` + row + `"}`}, shape.want...) {
					expectContains(t, got, want)
				}

				if strings.Contains(got, "occurredAt") && !strings.Contains(strings.Join(shape.want, ""), hasTime) {
					t.Errorf("a time without a zone was published: %s", got)
				}
			}
		})
	}
}

// suggestedFlags runs a setup that must fail without a change, and returns the flags of its only hint.
func (env environment) suggestedFlags(t *testing.T, args ...string) string {
	t.Helper()

	const countObjectsSQL = "SELECT (SELECT count(*) FROM pg_class) + (SELECT count(*) FROM pg_publication)"

	before := env.query(t, countObjectsSQL)[0]
	code, _, stderr := env.try(t, append([]string{"setup"}, args...)...)

	_, flags, found := strings.Cut(stderr, "\nhint: outbox-cdc setup ")
	if code < 2 || !found || strings.Count(stderr, "hint:") != 1 {
		t.Fatalf("exit code %d, want a failure with one suggested command:\n%s", code, stderr)
	}
	if env.query(t, countObjectsSQL)[0] != before {
		t.Fatal("the failed setup changed the database")
	}

	return strings.TrimSpace(flags)
}

// shell starts the binary with arguments in shell syntax.
func (env environment) shell(t *testing.T, arguments string) *testenv.Program {
	t.Helper()

	shell, err := exec.LookPath("sh")
	must(t, err)

	args := []string{"-c", `exec "$0" ` + arguments, testenv.Binary(t)}

	return testenv.RunCommand(t, testenv.Command{Path: shell, Args: args, Env: env.entries()})
}

func (env environment) waitMessage(t *testing.T, sequence int) (message *jetstream.RawStreamMsg) {
	t.Helper()

	stream, err := testenv.JetStream(t, env["NATS_URL"]).Stream(t.Context(), "OUTBOX")
	must(t, err)

	testenv.Eventually(t, testenv.Timeout, func() error {
		message, err = stream.GetMsg(t.Context(), uint64(sequence))
		return err
	})

	return message
}

func TestSuggestionKeepsFlagsButNotCredentials(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "CREATE TABLE outbox (id bigserial PRIMARY KEY, body text, topic text, status int)",
		"INSERT INTO outbox (body, topic, status) VALUES ('plain', 'a.b', 2)")

	secretURL := env["DATABASE_URL"] + "&password=hunter2"
	flags := env.suggestedFlags(t, "--database-url", secretURL, "--nats-url", env["NATS_URL"],
		"--publication", "it's mine", "--no-failover", "--max-age", "7d")

	for _, want := range []string{
		`--publication 'it'\''s mine'`,
		"--no-failover", "--max-age 168h", "--payload-type text", "--stream-subjects 'a.>'",
	} {
		expectContains(t, flags, want)
	}

	expectHidden(t, flags, "hunter2", "-url")

	// Only the user knows what status 2 means.
	env.shell(t, "setup "+flags).WaitExit(2, testenv.Timeout)
	env.shell(t, "setup "+strings.Replace(flags, "<CONDITION>", "status = 0", 1)).WaitExit(0, testenv.Timeout)
}

func TestSuggestionPrefersAUniqueEventID(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "CREATE TABLE outbox (id uuid PRIMARY KEY, message_id uuid, body jsonb)")

	expectContains(t, env.suggestedFlags(t), "event_id=id,")
}

func TestSuggestionIncludesTheMissingUniqueIndex(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "CREATE TABLE outbox (n bigserial PRIMARY KEY, message_id uuid, body jsonb)")

	_, stderr := env.run(t, 3, "setup")

	hints := regexp.MustCompile(`(?s)hint: (CREATE UNIQUE INDEX [^\n]*).*hint: outbox-cdc ([^\n]*)`).FindStringSubmatch(stderr)
	if hints == nil {
		t.Fatalf("want a statement and then a command:\n%s", stderr)
	}

	env.shell(t, hints[2]).WaitExit(3, testenv.Timeout)
	env.exec(t, hints[1])
	env.shell(t, hints[2]).WaitExit(0, testenv.Timeout)
}

func TestUnclearPollerStateIsLeftToTheUser(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)

	for _, column := range []string{"status text DEFAULT 'failed'", "unsent boolean", "sent_to_broker_at timestamptz"} {
		env.exec(t, "CREATE TABLE outbox (id bigserial PRIMARY KEY, payload jsonb, "+column+")", "INSERT INTO outbox DEFAULT VALUES")
		expectContains(t, env.suggestedFlags(t), "--backfill-where '<CONDITION>'")
		env.exec(t, "DROP TABLE outbox")
	}
}

func TestTopicsNeedOnlyStreamSubjects(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "CREATE TABLE outbox (id bigserial PRIMARY KEY, topic text, payload text)")

	// An empty table reveals no topics.
	expectContains(t, env.suggestedFlags(t), "topic= --subject 'outbox.{event_type}'")
	expectContains(t, env.suggestedFlags(t, "--stream-subjects", "order.>"), "--subject '{topic}'")

	env["OUTBOX_CDC_COLUMNS"] = "event_id=id"
	env["OUTBOX_CDC_SUBJECT"] = "{topic}"
	env.run(t, 2, "setup", "--stream-subjects", ">")
	env.run(t, 0, "setup", "--stream-subjects", "order.>,user.*")
	env.run(t, 3, "setup", "--stream-subjects", "other.>")
	env.run(t, 0, "setup")
	env.run(t, 0, "status")

	env.exec(t, `INSERT INTO outbox (topic, payload) VALUES ('invoice.paid', '{"n": 1}')`)

	findings, _ := env.run(t, 0, "check", "--json")
	expectContains(t, findings, `"table-topic"`)
	expectContains(t, findings, "--payload-type json")
	if strings.Contains(findings, "stream-differs") {
		t.Errorf("check objects to the stream: %s", findings)
	}

	env.start(t, "start", "--http", "off").WaitLine("--payload-type json", testenv.Timeout)
}

func TestOccurredAtMustBeTimestamptz(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "CREATE TABLE outbox (id bigserial PRIMARY KEY, payload jsonb, local timestamp, epoch bigint)")
	env["OUTBOX_CDC_SUBJECT"] = "outbox.event"

	_, stderr := env.run(t, 3, "setup", "--columns", "event_id=id,occurred_at=local")
	_, fix, _ := strings.Cut(stderr, "hint: ")

	env.run(t, 0, "setup", "--columns", "event_id=id")

	for _, column := range []string{"local", "epoch"} {
		_, stderr := env.run(t, 3, "setup", "--update", "--columns", "event_id=id,occurred_at="+column)
		expectContains(t, stderr, "must be timestamptz")
	}

	env.exec(t, fix)
	env.run(t, 0, "setup", "--update", "--columns", "event_id=id,occurred_at=local")

	env.exec(t, "ALTER TABLE outbox ALTER local TYPE timestamp")

	for _, command := range []string{"check", "start --http off", "prune --retention 1h", "verify --since 1h", "replay --since 1h"} {
		_, stderr := env.run(t, 3, strings.Fields(command)...)
		expectContains(t, stderr, "must be timestamptz")
	}
}

func TestDryRunPreviewsTheNewestRowWithoutItsPayload(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "CREATE TABLE outbox (id bigserial PRIMARY KEY, event_type text, headers jsonb, payload text)",
		`INSERT INTO outbox (event_type, headers, payload)
		 VALUES ('old', NULL, '{}'), ('new', '{"token": "secret"}', '{"secret": 1}')`)

	args := []string{
		"setup", "--columns", "event_id=id", "--subject", "outbox.{event_type}", "--payload-type", "json", "--backfill", "none",
	}

	script, _ := env.run(t, 0, append(args, "--dry-run")...)
	expectContains(t, script, "Subject: outbox.new\n")
	expectContains(t, script, "/2~<position>\n")
	expectContains(t, script, "token: <value>\n")
	expectContains(t, script, `{"eventId":"2","eventType":"new","payload":<JSON>}`)

	document, _ := env.run(t, 0, append(args, "--dry-run", "--json", "--format", "payload")...)
	expectContains(t, document, `"body": "<JSON>"`)

	if strings.Contains(script+document, "secret") {
		t.Errorf("a value of the row was printed:\n%s%s", script, document)
	}

	stdout, _ := env.run(t, 0, args...)
	expectContains(t, stdout, "table public.outbox: exists\n")
}

func TestNearMissesAreRejectedButSecondOutboxesWork(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")
	env["OUTBOX_CDC_SLOT"] = testenv.UniqueName("second")

	_, stderr := env.run(t, 2, "setup", "--columns", "occurredAt=occurred_at")
	expectContains(t, stderr, "occurred_at=occurred_at")
	expectContains(t, env.suggestedFlags(t, "--table", "outbx"), "--table public.outbox")

	for _, table := range []string{"outbox2", "outbox_orders", "billing.outbox"} {
		env.run(t, 0, "setup", "--table", table, "--slot", testenv.UniqueName("second"), "--no-slot")
	}

	script, _ := env.run(t, 0, "migrate", "sql", "--table", "outboxes")
	env.exec(t, script)
	env.run(t, 0, "setup", "--table", "outboxes", "--slot", testenv.UniqueName("second"), "--no-slot")
}
