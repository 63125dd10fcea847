package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	producer "github.com/outbox-cdc/outbox-cdc/outbox"
)

const (
	goldenID    = "0195f2b0-1111-7000-8000-00000000abcd"
	goldenTrace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
)

// golden is an event of which each byte is known.
const golden = `INSERT INTO outbox (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, event_version, headers, payload, traceparent, occurred_at)
	VALUES ('` + goldenID + `', 'order', 'A "1"', 7, 'placed', 2, '{"tenant": "blue", "Outbox-Source": "forged"}',
	'{"amount": 0.10, "id": 12345678901234567890, "name": "Ångström <&>", "big": 1e30}', '` + goldenTrace + `', '2026-03-01 12:34:56.7+02')`

func TestMessageIsByteExactInEachFormat(t *testing.T) {
	t.Parallel()
	const payload = `{"id": 12345678901234567890, "big": 1000000000000000000000000000000, "name": "Ångström <&>", "amount": 0.10}`
	attributes := map[string]string{
		"Outbox-Event-Type": "placed", "Outbox-Event-Version": "2", "Outbox-Aggregate-Type": "order", "Outbox-Aggregate-Id": `A "1"`,
		"Outbox-Aggregate-Version": "7", "Outbox-Occurred-At": "2026-03-01T10:34:56.700000Z",
	}
	for format, want := range map[string]struct {
		body    string
		headers map[string]string
	}{
		"envelope": {body: `{"eventId":"` + goldenID +
			`","eventType":"placed","eventVersion":2,"aggregateType":"order","aggregateId":"A \"1\"",` +
			`"aggregateVersion":7,"occurredAt":"2026-03-01T10:34:56.700000Z","traceId":"4bf92f3577b34da6a3ce929d0e0e4736","payload":` + payload +
			`}`},
		"payload": {body: payload, headers: attributes},
		"cloudevents": {body: payload, headers: map[string]string{
			"ce-id": goldenID, "ce-specversion": "1.0", "ce-type": "placed", "ce-time": "2026-03-01T10:34:56.700000Z",
		}},
	} {
		t.Run(format, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			o.exec(golden)
			o.startStreaming("--format", format, "--source", "shop")
			o.waitStored(1)
			m := o.ours()[0]
			if string(m.Data) != want.body || m.Subject != o.stream+".order.placed" {
				t.Errorf("%s with body\n%s\nwant\n%s", m.Subject, m.Data, want.body)
			}
			headers := map[string]string{
				"Nats-Msg-Id": goldenID, "Outbox-Event-Id": goldenID, "traceparent": goldenTrace, "Content-Type": "application/json", "tenant": "blue",
				"Outbox-Source": o.value("SELECT system_identifier::text FROM pg_control_system()") + "/shop",
			}
			maps.Copy(headers, want.headers)
			for name, value := range headers {
				if got := m.Header.Get(name); got != value {
					t.Errorf("header %s: %q, want %q", name, got, value)
				}
			}
			if format == "envelope" && m.Header.Get("Outbox-Event-Type") != "" {
				t.Error("the headers repeat the envelope")
			}
			// What the forwarder publishes, package inbox reads.
			consumer, err := testenv.JetStream(t, o.natsURL).CreateConsumer(testenv.Context(t, testenv.Deadline), o.stream,
				inbox.ConsumerConfig("reader"))
			if err != nil {
				t.Fatal(err)
			}
			msg, err := consumer.Next(jetstream.FetchMaxWait(testenv.Deadline))
			if err != nil {
				t.Fatal(err)
			}
			e := inbox.Decode(msg)
			if got := fmt.Sprintln(e.ID, e.Type, e.Version, e.AggregateType, e.AggregateID, e.AggregateVersion, e.OccurredAt.UTC(),
				string(e.Payload)); got != fmt.Sprintln(goldenID, "placed", 2, "order", `A "1"`, 7, "2026-03-01 10:34:56.7 +0000 UTC", payload) {
				t.Errorf("package inbox reads %s", got)
			}
		})
	}
}

func TestPayloadIsTheBytesOfTheColumn(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ kind, value, envelope, payload string }{
		{"json", `' {"b" : 1e400,  "a":1.0, "a":  12345678901234567890.10,"u":"\u00e5å" } '`, "",
			` {"b" : 1e400,  "a":1.0, "a":  12345678901234567890.10,"u":"\u00e5å" } `},
		{"text", `E'a "b"\n'`, `"payload":"a \"b\"\n"`, "a \"b\"\n"},
		{"bytea", `'\x00ff5c41'`, `"payloadBase64":"AP9cQQ=="`, "\x00\xff\\A"},
		{"bytea", `''`, `"payloadBase64":""`, ""},
		{"jsonb", `NULL`, "", ""},
	} {
		t.Run(c.kind+c.value, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t), withTable(
				"CREATE TABLE outbox(id bigserial, event_id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text, payload "+c.kind+")"))
			insert := "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'a', 'placed', " + c.value + ")"
			for n, format := range []string{"envelope", "payload"} {
				f := o.startStreaming("--format", format)
				o.exec(insert)
				o.waitStored(n + 1)
				o.waitConfirmed()
				f.stop()
			}
			messages := o.ours()
			if c.envelope == "" && c.payload != "" {
				c.envelope = `"payload":` + c.payload
			}
			if body := string(messages[0].Data); !strings.Contains(body, c.envelope) || c.value == "NULL" && strings.Contains(body, "payload") {
				t.Errorf("envelope %s, want %s", body, c.envelope)
			}
			if got := string(messages[1].Data); got != c.payload {
				t.Errorf("payload %q, want %q", got, c.payload)
			}
			if null := messages[1].Header.Get("Outbox-Payload-Null"); (null == "true") != (c.value == "NULL") {
				t.Errorf("Outbox-Payload-Null: %q", null)
			}
		})
	}
}

// Settings that a role or database has for its applications.
func TestSettingsOfTheDatabaseChangeNothing(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t),
		withTable(`CREATE TABLE outbox(event_id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id interval,
		aggregate_version float8, event_type text, topic text, occurred_at timestamptz, payload bytea)`))
	const row = `INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, occurred_at, payload) VALUES
		('order', '1 year 2 mons 3 days 04:05:06.789', 0.1::float8 + 0.2::float8, 'placed', '2026-02-01 03:04:05.678901+00', '\x00ff41')`
	f := o.startStreaming()
	o.exec(row)
	o.waitStored(1)
	o.waitConfirmed()
	f.Kill()
	writer := o.connect() // of before
	for name, value := range map[string]string{
		"bytea_output": "escape", "datestyle": "German, DMY", "intervalstyle": "iso_8601", "extra_float_digits": "-5",
		"timezone":    "Asia/Kathmandu",
		"search_path": "nowhere", "default_transaction_read_only": "on", "row_security": "off", "standard_conforming_strings": "off",
		"statement_timeout": "20ms", "lock_timeout": "20ms", "idle_in_transaction_session_timeout": "20ms", "idle_session_timeout": "100ms",
	} {
		if _, err := writer.Exec(t.Context(), fmt.Sprintf("ALTER DATABASE %s SET %s = '%s'", testenv.DatabaseName(t, o.databaseURL), name,
			value)); err != nil {
			t.Fatal(err)
		}
	}
	f = o.startStreaming()
	poison := strings.Replace(strings.Replace(row, "event_type,", "event_type, topic,", 1), "'placed',", "'placed', 'elsewhere',", 1)
	for _, sql := range []string{row, poison,
		"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) SELECT 'order', '1 day', 'placed', convert_to(repeat('x', 500), 'UTF8') FROM generate_series(1, 5000)", row} {
		if _, err := writer.Exec(testenv.Context(t, testenv.Deadline), sql); err != nil {
			t.Fatal(err)
		}
	}
	o.waitStored(5003)
	var rows int
	if err := writer.QueryRow(t.Context(), "SELECT count(*) FROM outbox_dead_letter").Scan(&rows); err != nil || rows != 1 {
		t.Errorf("%d dead letters, want 1: %v", rows, err)
	}
	messages := o.ours()
	body := func(m testenv.Message) string { _, after, _ := strings.Cut(string(m.Data), ","); return after }
	for _, i := range []int{1, len(messages) - 1} {
		if got, want := body(messages[i]), body(messages[0]); got != want || !strings.Contains(want, "0.30000000000000004") {
			t.Errorf("message %d: %s, want %s", i, got, want)
		}
	}
	f.expectFewLines()
}

func TestNamesAreNeitherFoldedNorSplit(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t), withTable(
		`CREATE SCHEMA "Billing-EU"`, `CREATE SCHEMA billing`,
		`CREATE TABLE billing.outbox(id bigserial, event_id uuid, aggregate_type text, event_type text, payload text)`,
		`CREATE TABLE "Billing-EU"."Order.Outbox"(id bigserial, "user" uuid DEFAULT gen_random_uuid(), "order" text, event_type text, "Payload" text)`,
	), func(o *outbox) {
		o.table = `"Billing-EU"."Order.Outbox"`
		o.flags = []string{"--publication", "Billing-Pub", "--columns", `event_id=user,aggregate_type=order,payload=Payload`}
	})
	o.startStreaming()
	o.exec(`INSERT INTO billing.outbox VALUES (1, gen_random_uuid(), 'x', 'x', 'decoy')`,
		`INSERT INTO `+o.table+` ("order", event_type, "Payload") VALUES ('a', 'placed', 'right')`)
	o.expectStored(o.query(`SELECT "user"::text FROM ` + o.table)...)
	if body := string(o.ours()[0].Data); !strings.Contains(body, `"payload":"right"`) {
		t.Error(body)
	}
}

func TestTableWithoutSchemaIsFoundAsByPsql(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t), func(o *outbox) {
		o.table = "outbox"
		o.exec("CREATE SCHEMA tenant")
		o.setDatabase("search_path", "tenant")
	})
	o.startStreaming()
	o.insertEvent("a", "1")
	o.expectStored(o.query("SELECT event_id::text FROM tenant.outbox")...)
}

func TestTextOfAnotherEncodingArrivesAsUTF8(t *testing.T) {
	t.Parallel()
	for encoding, text := range map[string]string{"LATIN1": "Ångström", "SQL_ASCII": `\xff`} {
		t.Run(encoding, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t), func(o *outbox) {
				o.databaseURL = testenv.Postgres(t).NewDatabase(t, "ENCODING '"+encoding+"' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0")
				o.exec("CREATE TABLE outbox(id bigserial, event_id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text, payload text)")
			})
			o.startStreaming()
			conn, err := pgx.Connect(t.Context(), o.databaseURL+"&client_encoding="+map[string]string{"LATIN1": "UTF8",
				"SQL_ASCII": "SQL_ASCII"}[encoding])
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close(t.Context())
			if _, err := conn.Exec(t.Context(),
				"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'a', 'placed', E'"+text+"')"); err != nil {
				t.Fatal(err)
			}
			o.waitConfirmed()
			if encoding == "SQL_ASCII" { // no character of any encoding that is known
				o.expectLetters(o.rows()[0])
			} else if body := string(o.ours()[0].Data); !strings.Contains(body, `"payload":"`+text+`"`) {
				t.Error(body)
			}
		})
	}
}

func TestPartitionsAreOneOutboxHoweverTheyArePublished(t *testing.T) {
	t.Parallel()
	for _, root := range []bool{true, false} {
		t.Run(fmt.Sprintf("via root %t", root), func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t), withTable(
				`CREATE TABLE outbox(id bigserial, day date, event_id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text, payload jsonb) PARTITION BY RANGE (day)`,
				`CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES FROM ('2026-01-01') TO ('2026-01-02')`))
			o.exec(fmt.Sprintf("ALTER PUBLICATION %s SET (publish_via_partition_root = %t)", o.slot, root))
			insert := func(day int) []string {
				return o.query(fmt.Sprintf("INSERT INTO outbox (day, aggregate_type, aggregate_id, event_type) VALUES ('2026-01-%02d', 'order', 'a', 'placed') RETURNING event_id::text", day))
			}
			f := o.startStreaming()
			want := insert(1)
			o.exec("CREATE TABLE outbox_2 PARTITION OF outbox FOR VALUES FROM ('2026-01-02') TO ('2026-01-03')")
			want = append(append(want, insert(2)...), insert(1)...)
			o.waitStored(3)
			o.exec("ALTER TABLE outbox DETACH PARTITION outbox_1", "DROP TABLE outbox_1")
			want = append(want, insert(2)...)
			o.expectStored(want...)
			o.waitConfirmed()
			f.waitReady()
		})
	}
}

// Both ends meet at the edges of what is allowed; poison would stop the forwarder.
func TestWhatPackageOutboxTakesTheForwarderPublishes(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	headers := map[string]string{"a": strings.Repeat("x", 60_000), "!#$%&'*+.^_`|~": " <&>\r\n "}
	long := o.stream + "." + strings.Repeat("ä", (1024-len(o.stream)-1)/2)
	ctx := testenv.Context(t, testenv.Deadline)
	err := pgx.BeginFunc(ctx, o.connect(), func(tx pgx.Tx) error {
		_, err := producer.Append(ctx, tx,
			producer.Event{AggregateType: ".a..b.", AggregateID: "\r\n\x7f", Type: "* > \t"},
			producer.Event{AggregateType: "order", AggregateID: "1", AggregateVersion: 1<<63 - 1, Type: "placed", Topic: long, Traceparent: goldenTrace,
				Headers: headers, Payload: json.RawMessage(`{"n": 9007199254740993.10}`)})
		if err == nil {
			_, err = tx.Exec(ctx, `SELECT outbox_append('order', '2', 'placed', '{"n": 1}', topic => $1, headers => $2,
				traceparent => $3)`, long, headers, goldenTrace)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	o.startStreaming("--on-poison", "halt", "--format", "payload")
	o.expectAll()
	for _, m := range o.ours()[1:] {
		if m.Subject != long || m.Header.Get("traceparent") != goldenTrace || len(m.Header["a"]) != 1 {
			t.Errorf("subject %s, headers %v", m.Subject, slices.Sorted(maps.Keys(m.Header)))
		}
	}
}

func TestHTTPServerShowsHealthStatusAndMetrics(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insertTx("a", 100)
	o.expectAll()
	o.waitConfirmed()
	f.waitMetric("outbox_cdc_slot_lag_bytes", 0, 1<<40)
	for _, series := range []string{
		`outbox_cdc_events_skipped_total{reason="already-stored"}`, `outbox_cdc_events_skipped_total{reason="duplicate"}`, "outbox_cdc_publish_retries_total",
		"outbox_cdc_in_flight_events", "outbox_cdc_oldest_unacked_seconds", "outbox_cdc_dead_letters",
		`outbox_cdc_reconnects_total{side="postgres"}`, `outbox_cdc_reconnects_total{side="nats"}`,
	} {
		f.waitMetric(series, 0, 0)
	}
	f.waitMetric("outbox_cdc_events_published_total", 100, 100)
	f.waitMetric("outbox_cdc_commit_to_ack_seconds_count", 100, 100)
	f.waitMetric(`outbox_cdc_state{state="streaming"}`, 1, 1)
	f.waitMetric("outbox_cdc_slot_retained_bytes", 0, 1<<40)
	f.waitMetric("outbox_cdc_confirmed_lsn", 1, 1<<60)
	for path, want := range map[string]string{"/livez": "", "/readyz": "", "/": "<html", "/metrics": "outbox_cdc_build_info{"} {
		if code, body := f.get(path); code != http.StatusOK || !strings.Contains(body, want) {
			t.Errorf("GET %s: %d %.300s", path, code, body)
		}
	}
	var status struct {
		State      string `json:"state"`
		Delivering bool   `json:"delivering"`
		Slot       struct {
			Name   string `json:"name"`
			Exists bool   `json:"exists"`
			Active bool   `json:"active"`
		} `json:"slot"`
		Stream struct {
			Messages int `json:"messages"`
		} `json:"stream"`
		LastEvent struct {
			EventID  string `json:"event_id"`
			Sequence int    `json:"sequence"`
		} `json:"last_event"`
	}
	_, body := f.get("/status")
	if err := json.Unmarshal([]byte(body), &status); err != nil {
		t.Fatal(err)
	}
	if got, want := fmt.Sprint(status), fmt.Sprintf("{streaming true {%s true true} {100} {%s 100}}", o.slot, o.rows()[99]); got != want {
		t.Errorf("GET /status: %s, want %s", got, want)
	}
	expectRefusal(t, o.run("start", "--http", strings.TrimPrefix(f.url, "http://")), 3, "address|listen", "--http")
}

func TestDebugLogNamesEventsWithoutPayload(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming("--log-level", "debug")
	o.exec(golden)
	line := f.waitLog("published")
	m := o.ours()[0]
	for name, want := range map[string]any{
		"event_id": goldenID, "aggregate_id": `A "1"`, "trace_id": "4bf92f3577b34da6a3ce929d0e0e4736",
		"subject": m.Subject, "position": m.Header.Get("Outbox-Position"), "sequence": float64(m.Sequence),
	} {
		if line[name] != want {
			t.Errorf("%s is %v, want %v", name, line[name], want)
		}
	}
	if strings.Contains(f.Stderr(), "ngström") {
		t.Error("a payload is logged")
	}
}
