package delivery

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMessageIsByteExactInEachFormat(t *testing.T) {
	t.Parallel()

	const envelope = `{"eventId":"` + e2e.GoldenID + `","eventType":"placed","eventVersion":2,` +
		`"aggregateType":"order","aggregateId":"A \"1\"","aggregateVersion":7,` +
		`"occurredAt":"2026-03-01T10:34:56.700000Z","traceId":"4bf92f3577b34da6a3ce929d0e0e4736",` +
		`"payload":` + e2e.GoldenPayload + `}`

	formats := map[string]struct {
		body    string
		headers map[string]string
	}{
		"envelope": {body: envelope},
		"payload": {
			body: e2e.GoldenPayload,
			headers: map[string]string{
				"Outbox-Event-Type":        "placed",
				"Outbox-Event-Version":     "2",
				"Outbox-Aggregate-Type":    "order",
				"Outbox-Aggregate-Id":      `A "1"`,
				"Outbox-Aggregate-Version": "7",
				"Outbox-Occurred-At":       "2026-03-01T10:34:56.700000Z",
			},
		},
		"cloudevents": {
			body: e2e.GoldenPayload,
			headers: map[string]string{
				"ce-id":          e2e.GoldenID,
				"ce-specversion": "1.0",
				"ce-type":        "placed",
				"ce-time":        "2026-03-01T10:34:56.700000Z",
			},
		},
	}

	for format, want := range formats {
		t.Run(format, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--format", format, "--source", "shop"))
			o.Exec(e2e.Golden)
			o.StartStreaming()
			o.WaitStored(1)

			m := o.Published()[0]
			if string(m.Data) != want.body || m.Subject != o.Stream+".order.placed" {
				t.Errorf("%s with body\n%s\nwant\n%s", m.Subject, m.Data, want.body)
			}

			headers := map[string]string{
				"Nats-Msg-Id":     e2e.GoldenID,
				"Outbox-Event-Id": e2e.GoldenID,
				"Outbox-Format":   format,
				"Outbox-Source":   o.Value("SELECT system_identifier::text FROM pg_control_system()") + "/shop",
				"Content-Type":    "application/json",
				"traceparent":     e2e.GoldenTrace,
				"tenant":          "blue",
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

			expectInboxDecodesGolden(o)
		})
	}
}

// expectInboxDecodesGolden checks that package inbox decodes the first message as the golden event.
func expectInboxDecodesGolden(o *e2e.Outbox) {
	o.TB.Helper()

	ctx := testenv.Context(o.TB, testenv.Timeout)
	consumer, err := o.OpenStream().CreateConsumer(ctx, jetstream.ConsumerConfig{Durable: "reader"})
	if err != nil {
		o.TB.Fatal(err)
	}

	msg, err := consumer.Next(jetstream.FetchMaxWait(testenv.Timeout))
	if err != nil {
		o.TB.Fatal(err)
	}

	e := inbox.Decode(msg)
	got := fmt.Sprintln(e.ID, e.Type, e.Version, e.AggregateType, e.AggregateID, e.AggregateVersion,
		e.OccurredAt.UTC(), string(e.Payload))
	want := fmt.Sprintln(e2e.GoldenID, "placed", 2, "order", `A "1"`, 7,
		"2026-03-01 10:34:56.7 +0000 UTC", e2e.GoldenPayload)
	if got != want {
		o.TB.Errorf("package inbox decoded %s, want %s", got, want)
	}
}

// withPayloadType creates an outbox whose payload column has the given SQL type.
func withPayloadType(payloadType string) func(*e2e.Outbox) {
	const createTable = `
		CREATE TABLE outbox (
			id             bigserial,
			event_id       uuid DEFAULT gen_random_uuid() UNIQUE,
			aggregate_type text,
			aggregate_id   text,
			event_type     text,
			payload        %s
		)`

	return e2e.WithTable(fmt.Sprintf(createTable, payloadType))
}

// insertPayloadSQL inserts one event, given its payload as an SQL literal.
const insertPayloadSQL = `
	INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
	VALUES ('order', 'a', 'placed', %s)`

func TestPayloadBytesArePreserved(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const rawJSON = ` {"b" : 1e400,  "a":1.0, "a":  12345678901234567890.10,"u":"\u00e5å" } `

	cases := map[string]struct{ columnType, literal, wantInEnvelope, wantPayload string }{
		"json":        {"json", "'" + rawJSON + "'", `"payload":` + rawJSON, rawJSON},
		"text":        {"text", `E'a "b"\n'`, `"payload":"a \"b\"\n"`, "a \"b\"\n"},
		"bytea":       {"bytea", `'\x00ff5c41'`, `"payloadBase64":"AP9cQQ=="`, "\x00\xff\\A"},
		"empty bytea": {"bytea", `''`, `"payloadBase64":""`, ""},
		"null":        {"jsonb", `NULL`, "", ""},
	}

	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t), withPayloadType(c.columnType))
			for i, format := range []string{"envelope", "payload"} {
				o.Update("--format", format)
				f := o.StartStreaming()
				o.Exec(fmt.Sprintf(insertPayloadSQL, c.literal))
				o.WaitStored(i + 1)
				o.WaitConfirmed()
				f.Stop()
			}

			messages := o.Published()
			isNull := c.literal == "NULL"

			envelope := string(messages[0].Data)
			if !strings.Contains(envelope, c.wantInEnvelope) {
				t.Errorf("envelope %s, want it to contain %s", envelope, c.wantInEnvelope)
			}
			if isNull && strings.Contains(envelope, "payload") {
				t.Errorf("envelope %s, want no payload", envelope)
			}

			if got := string(messages[1].Data); got != c.wantPayload {
				t.Errorf("payload %q, want %q", got, c.wantPayload)
			}
			if got := messages[1].Header.Get("Outbox-Payload-Null"); (got == "true") != isNull {
				t.Errorf("Outbox-Payload-Null is %q for payload %s", got, c.literal)
			}
		})
	}
}

// applicationSettings would change the text of values or break the forwarder's sessions, if it
// inherited them from the database.
var applicationSettings = map[string]string{
	"bytea_output":       "escape",
	"datestyle":          "German, DMY",
	"intervalstyle":      "iso_8601",
	"extra_float_digits": "-5",
	"timezone":           "Asia/Kathmandu",

	"search_path":                   "nowhere",
	"default_transaction_read_only": "on",
	"row_security":                  "off",
	"standard_conforming_strings":   "off",

	"statement_timeout":                   "20ms",
	"lock_timeout":                        "20ms",
	"idle_in_transaction_session_timeout": "20ms",
	"idle_session_timeout":                "100ms",
}

func TestDatabaseSettingsDoNotAffectDelivery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createTable = `
		CREATE TABLE outbox (
			event_id          uuid DEFAULT gen_random_uuid() UNIQUE,
			aggregate_type    text,
			aggregate_id      interval,
			aggregate_version float8,
			event_type        text,
			topic             text,
			occurred_at       timestamptz,
			payload           bytea
		)`
	const insertWithTopic = `
		INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, topic, occurred_at, payload)
		VALUES ('order', '1 year 2 mons 3 days 04:05:06.789', 0.1::float8 + 0.2::float8, 'placed', $1,
		        '2026-02-01 03:04:05.678901+00', '\x00ff41')`
	const insertBacklog = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
		SELECT 'order', '1 day', 'placed', convert_to(repeat('x', 500), 'UTF8')
		FROM generate_series(1, 5000)`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(createTable))
	writer := o.Connect() // This session predates the settings and is not affected by them.

	// The first message is the reference.
	f := o.StartStreaming()
	e2e.ExecInSession(t, writer, insertWithTopic, nil)
	o.WaitStored(1)
	o.WaitConfirmed()
	f.Kill()

	database := testenv.DatabaseName(t, o.DatabaseURL)
	for name, value := range applicationSettings {
		e2e.ExecInSession(t, writer, fmt.Sprintf("ALTER DATABASE %s SET %s = '%s'", database, name, value))
	}

	f = o.StartStreaming()
	e2e.ExecInSession(t, writer, insertWithTopic, nil)
	e2e.ExecInSession(t, writer, insertBacklog)
	e2e.ExecInSession(t, writer, insertWithTopic, nil)
	e2e.ExecInSession(t, writer, insertWithTopic, "elsewhere")
	o.WaitStored(5003)
	o.DeliverAllButDeadLetters()

	var count int
	err := writer.QueryRow(t.Context(), "SELECT count(*) FROM outbox_cdc.outbox_dead_letter").Scan(&count)
	if err != nil || count != 1 {
		t.Errorf("%d dead letters, want 1: %v", count, err)
	}

	// The envelopes may differ only in their first field, the event ID.
	messages := o.Published()
	_, want, _ := strings.Cut(string(messages[0].Data), ",")
	if !strings.Contains(want, "0.30000000000000004") {
		t.Errorf("the aggregate version lost precision: %s", want)
	}
	for _, i := range []int{1, len(messages) - 1} {
		if _, got, _ := strings.Cut(string(messages[i].Data), ","); got != want {
			t.Errorf("message %d: %s, want %s", i, got, want)
		}
	}

	f.ExpectQuietLog()
}

func TestOtherEncodingsAreConvertedToUTF8(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	forward := func(t *testing.T, serverEncoding, clientEncoding, literal string) *e2e.Outbox {
		t.Helper()

		withEncoding := func(o *e2e.Outbox) {
			options := fmt.Sprintf("ENCODING '%s' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0", serverEncoding)
			o.DatabaseURL = testenv.Postgres(t).NewDatabase(t, options)
		}
		o := e2e.NewOutbox(t, testenv.SharedNATS(t), withEncoding, withPayloadType("text"))
		o.StartStreaming()

		testenv.Exec(t, o.DatabaseURL+"&client_encoding="+clientEncoding, fmt.Sprintf(insertPayloadSQL, literal))
		o.WaitConfirmed()

		return o
	}

	t.Run("LATIN1", func(t *testing.T) {
		t.Parallel()

		o := forward(t, "LATIN1", "UTF8", "'Ångström'")
		if body := string(o.Published()[0].Data); !strings.Contains(body, `"payload":"Ångström"`) {
			t.Errorf("wrong payload in %s", body)
		}
	})

	// SQL_ASCII assigns no meaning to this byte, so it cannot be converted.
	t.Run("SQL_ASCII", func(t *testing.T) {
		t.Parallel()

		o := forward(t, "SQL_ASCII", "SQL_ASCII", `E'\xff'`)
		o.ExpectDeadLetters(o.Rows()[0])

		// The row can be read from the table too, so a premature retry loses nothing.
		e2e.ExpectError(t, o.Run("dead-letter", "retry", "--all"), e2e.ExitOperator, "not-utf8", ".")
		o.Exec("UPDATE outbox SET payload = 'corrected'")
		o.Succeed("dead-letter", "retry", "--all")
		e2e.ExpectIDs(t, o.PublishedIDs(), o.Rows())
	})
}

// The events are at the limits of the rules that package outbox applies too. None may be treated as poison.
func TestEventsAcceptedByAppendArePublished(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		specialCharactersSQL = `SELECT outbox_append('.a..b.', E'\r\n\x7f', E'* > \t')::text`

		largestValuesSQL = `
			SELECT outbox_append('order', '1', 'placed', '{"n": 9007199254740993.10}', aggregate_version => 9223372036854775807,
			                     topic => $1, headers => $2::text::jsonb, traceparent => $3)::text`
	)

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	longestTopic := o.Stream + "." + strings.Repeat("ä", (1024-len(o.Stream)-1)/2)

	headers, err := json.Marshal(map[string]string{
		"a":              strings.Repeat("x", 60_000),
		"!#$%&'*+.^_`|~": " <&>\r\n ",
	})
	if err != nil {
		t.Fatal(err)
	}

	o.Query(specialCharactersSQL)
	o.Query(largestValuesSQL, longestTopic, string(headers), e2e.GoldenTrace)

	o.Update("--format", "payload")
	o.StartStreaming()
	o.ExpectAll()

	for _, m := range o.Published()[1:] {
		if m.Subject != longestTopic {
			t.Errorf("subject %s, want %s", m.Subject, longestTopic)
		}
		if m.Header.Get("traceparent") != e2e.GoldenTrace || len(m.Header["a"]) != 1 {
			t.Errorf("headers %v, want the producer's traceparent and a", slices.Sorted(maps.Keys(m.Header)))
		}
	}
}
