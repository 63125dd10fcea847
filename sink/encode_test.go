package sink

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

var testPosition = decode.Position{Timeline: 1, CommitLSN: 0x16B3748}

// columns of the standard table, with the OIDs of their types.
var columns = []decode.Column{
	{Name: "event_id", TypeOID: oidUUID}, {Name: "aggregate_type", TypeOID: oidText}, {Name: "aggregate_id", TypeOID: oidText},
	{Name: "aggregate_version", TypeOID: 20}, {Name: "event_type", TypeOID: oidText}, {Name: "event_version", TypeOID: 23},
	{Name: "topic", TypeOID: oidText},
	{Name: "payload", TypeOID: oidJSON}, {Name: "headers", TypeOID: oidJSON}, {Name: "traceparent", TypeOID: oidText},
	{Name: "occurred_at", TypeOID: oidTimestampTZ},
}

const (
	oidText        = 25
	oidUUID        = 2950
	oidJSON        = 114
	oidBytea       = 17
	oidTimestampTZ = 1184
)

// row decodes an event of the standard table. Values are given as column=text; the others are NULL. types
// overrides the types of columns.
func row(tb testing.TB, types map[string]uint32, values ...string) *decode.Event {
	tb.Helper()
	relation := decode.Relation{OID: 1, Schema: "public", Name: "outbox", Columns: slices.Clone(columns)}
	texts := make([][]byte, len(columns))
	for i, c := range columns {
		if oid, ok := types[c.Name]; ok {
			relation.Columns[i].TypeOID = oid
		}
		for _, pair := range values {
			if name, text, _ := strings.Cut(pair, "="); name == c.Name {
				texts[i] = []byte(text)
			}
		}
	}
	d := decode.New(decode.Config{Table: decode.TableName{Schema: "public", Name: "outbox"}, Timelines: decode.Timelines{Current: 1}})
	var change decode.Change
	for _, wal := range [][]byte{decodetest.Begin(0x16B3748, time.Unix(1, 0), 1), decodetest.Relation(relation),
		decodetest.Insert(1, texts...)} {
		var err error
		if change, err = d.Decode(wal); err != nil {
			tb.Fatal(err)
		}
	}
	return change.Event
}

const testID = "0f0e0d0c-0b0a-4908-8706-050403020100"

var fullRow = []string{
	"event_id=" + testID, "aggregate_type=order", "aggregate_id=o-1", "aggregate_version=7", "event_type=placed",
	"event_version=2", `payload={"total": 0.10, "id": 1234567890123456789}`, "occurred_at=2026-02-01 03:04:05.06+00",
	"traceparent=00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", `headers={"tenant":"a b","x":"1"}`,
}

func encoder(t *testing.T, change func(*EncoderConfig)) *Encoder {
	t.Helper()
	template, err := ParseTemplate("outbox.{aggregate_type}.{event_type}", decode.Mapping{})
	if err != nil {
		t.Fatal(err)
	}
	cfg := EncoderConfig{Template: template, Format: FormatEnvelope, SystemID: "7000", Source: "outbox", HeaderIgnored: func(string) {}}
	if change != nil {
		change(&cfg)
	}
	return NewEncoder(cfg)
}

func encode(t *testing.T, e *Encoder, ev *decode.Event) *Message {
	t.Helper()
	m, why := e.Encode(ev)
	if why != nil {
		t.Fatal(why)
	}
	return m
}

func headerOf(m *Message, wanted string) string {
	for name, value := range m.Headers {
		if name == wanted {
			return value
		}
	}
	return ""
}

func text(m *Message) string {
	var b strings.Builder
	b.WriteString(m.Subject + "\n")
	for name, value := range m.Headers {
		b.WriteString(name + ": " + value + "\n")
	}
	return b.String() + "\n" + string(m.Body())
}

func expect(t *testing.T, what, got, want string) {
	t.Helper()
	if got != want {
		t.Errorf("%s:\n%s\nwant:\n%s", what, got, want)
	}
}

func TestMessagesAreByteExact(t *testing.T) {
	expect(t, "envelope", text(encode(t, encoder(t, nil), row(t, nil, fullRow...))), `outbox.order.placed
Nats-Msg-Id: 0f0e0d0c-0b0a-4908-8706-050403020100
Outbox-Position: 1:0/16B3748:0
Outbox-Source: 7000/outbox
Outbox-Event-Id: 0f0e0d0c-0b0a-4908-8706-050403020100
traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
tenant: a b
x: 1
Content-Type: application/json

{"eventId":"0f0e0d0c-0b0a-4908-8706-050403020100","eventType":"placed","eventVersion":2,"aggregateType":"order","aggregateId":"o-1","aggregateVersion":7,"occurredAt":"2026-02-01T03:04:05.060000Z","traceId":"4bf92f3577b34da6a3ce929d0e0e4736","payload":{"total": 0.10, "id": 1234567890123456789}}`)

	expect(t, "sparse envelope", text(encode(t, encoder(t, nil), row(t, nil, "event_id="+testID))), `outbox.%00.%00
Nats-Msg-Id: 0f0e0d0c-0b0a-4908-8706-050403020100
Outbox-Position: 1:0/16B3748:0
Outbox-Source: 7000/outbox
Outbox-Event-Id: 0f0e0d0c-0b0a-4908-8706-050403020100
Content-Type: application/json

{"eventId":"0f0e0d0c-0b0a-4908-8706-050403020100"}`)

	payload := encoder(t, func(c *EncoderConfig) { c.Format = FormatPayload })
	expect(t, "payload", text(encode(t, payload, row(t, nil, fullRow...))), `outbox.order.placed
Nats-Msg-Id: 0f0e0d0c-0b0a-4908-8706-050403020100
Outbox-Position: 1:0/16B3748:0
Outbox-Source: 7000/outbox
Outbox-Event-Id: 0f0e0d0c-0b0a-4908-8706-050403020100
Outbox-Event-Type: placed
Outbox-Event-Version: 2
Outbox-Aggregate-Type: order
Outbox-Aggregate-Id: o-1
Outbox-Aggregate-Version: 7
Outbox-Occurred-At: 2026-02-01T03:04:05.060000Z
traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
tenant: a b
x: 1
Content-Type: application/json

{"total": 0.10, "id": 1234567890123456789}`)

	cloud := encoder(t, func(c *EncoderConfig) { c.Format = FormatCloudEvents })
	expect(t, "cloudevents", text(encode(t, cloud, row(t, nil, "event_id="+testID, "aggregate_type=order", `aggregate_id=o "1" %é`,
		"event_type=placed", "payload={}", "occurred_at=2026-02-01 03:04:05+00"))), `outbox.order.placed
Nats-Msg-Id: 0f0e0d0c-0b0a-4908-8706-050403020100
Outbox-Position: 1:0/16B3748:0
Outbox-Source: 7000/outbox
Outbox-Event-Id: 0f0e0d0c-0b0a-4908-8706-050403020100
Outbox-Event-Type: placed
Outbox-Aggregate-Type: order
Outbox-Aggregate-Id: o "1" %é
Outbox-Occurred-At: 2026-02-01T03:04:05.000000Z
ce-specversion: 1.0
ce-id: 0f0e0d0c-0b0a-4908-8706-050403020100
ce-source: 7000/outbox
ce-type: placed
ce-subject: o%20%221%22%20%25%C3%A9
ce-time: 2026-02-01T03:04:05.000000Z
Content-Type: application/json

{}`)
}

func TestPayloadsKeepTheirBytes(t *testing.T) {
	payload := encoder(t, func(c *EncoderConfig) { c.Format = FormatPayload })
	for _, c := range []struct {
		name        string
		kind        uint32
		values      []string
		body        string
		contentType string
		null        string
		envelope    string
	}{
		{"bytea", oidBytea, []string{`payload=\x005cff`}, "\x00\\\xff", "application/octet-stream", "", `"payloadBase64":"AFz/"`},
		{"empty bytea", oidBytea, []string{`payload=\x`}, "", "application/octet-stream", "", `"payloadBase64":""`},
		{"null bytea", oidBytea, nil, "", "application/octet-stream", "true", ``},
		{"json with odd spacing", oidJSON, []string{"payload={ \"a\" :1,\n\"a\":2}"}, "{ \"a\" :1,\n\"a\":2}", "application/json", "",
			"\"payload\":{ \"a\" :1,\n\"a\":2}"},
		{"json null", oidJSON, []string{"payload=null"}, "null", "application/json", "", `"payload":null`},
		{"text", oidText, []string{"payload=a\"\\\n\x01\u2028ü"}, "a\"\\\n\x01\u2028ü", "text/plain; charset=utf-8", "",
			"\"payload\":\"a\\\"\\\\\\n\\u0001\u2028ü\""},
		{"empty text", oidText, []string{"payload="}, "", "text/plain; charset=utf-8", "", `"payload":""`},
	} {
		t.Run(c.name, func(t *testing.T) {
			ev := row(t, map[string]uint32{"payload": c.kind}, append([]string{"event_id=" + testID}, c.values...)...)
			m := encode(t, payload, ev)
			expect(t, "body", string(m.Body()), c.body)
			expect(t, "content type", headerOf(m, "Content-Type"), c.contentType)
			expect(t, "null header", headerOf(m, "Outbox-Payload-Null"), c.null)
			want := `{"eventId":"` + testID + `"`
			if c.envelope != "" {
				want += "," + c.envelope
			}
			expect(t, "envelope", string(encode(t, encoder(t, nil), ev).Body()), want+"}")
		})
	}
}

func TestTimestampsHaveADocumentedFormForEachValue(t *testing.T) {
	for in, want := range map[string]string{
		"2026-02-01 03:04:05+00":           "2026-02-01T03:04:05.000000Z",
		"2026-02-01 03:04:05.123456+00":    "2026-02-01T03:04:05.123456Z",
		"2026-02-01 03:04:05.5":            "2026-02-01T03:04:05.500000Z",
		"0044-03-15 12:00:00+00 BC":        "-0043-03-15T12:00:00.000000Z",
		"0001-01-01 00:00:00+00 BC":        "0000-01-01T00:00:00.000000Z",
		"294276-12-31 23:59:59.999999+00":  "+294276-12-31T23:59:59.999999Z",
		"4713-01-01 00:00:00+00 BC":        "-4712-01-01T00:00:00.000000Z",
		"infinity":                         "infinity",
		"-infinity":                        "-infinity",
		"0999-01-01 00:00:00+00":           "0999-01-01T00:00:00.000000Z",
		"not a timestamp":                  "not a timestamp",
		"":                                 "",
		"2026-02-01 03:04:05.1234567890+0": "2026-02-01T03:04:05.1234567890+0Z",
	} {
		expect(t, in, string(appendTimestamp(nil, []byte(in))), want)
	}
}

// Where it cannot be expressed it stays the column's text, and CloudEvents leaves it out.
func TestOccurredAtIsRFC3339ForEachTypeThatHasATime(t *testing.T) {
	for _, tc := range []struct {
		kind           uint32
		text, want, ce string
	}{
		{oidTimestampTZ, "2024-01-01 02:03:04+00", "2024-01-01T02:03:04.000000Z", "2024-01-01T02:03:04.000000Z"},
		{1114, "2024-01-01 02:03:04.5", "2024-01-01T02:03:04.500000Z", "2024-01-01T02:03:04.500000Z"},
		{1082, "2024-01-01", "2024-01-01T00:00:00.000000Z", "2024-01-01T00:00:00.000000Z"},
		{1082, "0044-03-15 BC", "0044-03-15 BC", ""},
		{1082, "12024-01-01", "12024-01-01", ""},
		{1082, "infinity", "infinity", ""},
		{oidTimestampTZ, "infinity", "infinity", ""},
		{20, "1700000000000000", "1700000000000000", ""},
		{oidText, "2024-01-01T02:03:04+01:00", "2024-01-01T02:03:04+01:00", "2024-01-01T02:03:04+01:00"},
		{oidText, "soon", "soon", ""},
	} {
		ev := row(t, map[string]uint32{"occurred_at": tc.kind}, "event_id="+testID, "aggregate_type=order",
			"aggregate_id=1", "event_type=placed", "payload={}", "occurred_at="+tc.text)
		got := text(encode(t, encoder(t, nil), ev)) + text(encode(t, encoder(t, func(c *EncoderConfig) { c.Format = FormatPayload }), ev))
		if !strings.Contains(got, `"occurredAt":"`+tc.want+`"`) || !strings.Contains(got, "Outbox-Occurred-At: "+tc.want+"\n") {
			t.Errorf("type %d %s: got %s", tc.kind, tc.text, got)
		}
		got = text(encode(t, encoder(t, func(c *EncoderConfig) { c.Format = FormatCloudEvents }), ev))
		if has := strings.Contains(got, "ce-time: "+tc.ce+"\n"); has != (tc.ce != "") || tc.ce == "" && strings.Contains(got, "ce-time") {
			t.Errorf("type %d %s: got %s", tc.kind, tc.text, got)
		}
	}
}

func TestValuesCannotBreakTheSubject(t *testing.T) {
	for in, want := range map[string]string{
		"plain": "plain", "a.b": "a.b", "": "%00", " ": "%20", "a b": "a%20b", "*": "%2A", ">": "%3E", ".": "%2E",
		".a": "%2Ea", "a.": "a%2E", "a..b": "a.%2Eb", "...": "%2E%2E%2E", "a\tb\n": "a%09b%0A", "ü": "ü", "\x7f": "%7F",
		"\u0085": "%C2%85", "\xff": "%FF", "50%": "50%", "a\u00a0b": "a\u00a0b", "$JS": "$JS",
	} {
		got := string(appendToken(nil, []byte(in)))
		expect(t, in, got, want)
		if reason := wire.InvalidSubject("x." + got + ".y"); reason != "" {
			t.Errorf("%q makes an invalid subject: %s", in, reason)
		}
	}
}

func TestMessageIDsFromOtherTypesAreQualifiedAndStayDistinct(t *testing.T) {
	types := map[string]uint32{"event_id": oidText}
	seen := map[string]string{}
	for in, want := range map[string]string{
		"1": "outbox/1", "a": "outbox/a", " a": "outbox/%20a", "p\nq": "outbox/p%0Aq", "p q": "outbox/p%20q", "a/b": "outbox/a%2Fb",
		"ä%": "outbox/%C3%A4%25",
	} {
		m := encode(t, encoder(t, nil), row(t, types, "event_id="+in))
		expect(t, in, headerOf(m, "Nats-Msg-Id"), want)
		id := headerOf(m, "Outbox-Event-Id")
		if other, ok := seen[id]; ok {
			t.Errorf("event ids %q and %q have the same header %q", in, other, id)
		}
		seen[id] = in
	}
}

func TestPoisonIsNamedBeforeItIsPublished(t *testing.T) {
	typed := func(column string, oid uint32) map[string]uint32 { return map[string]uint32{column: oid} }
	cloud := func(c *EncoderConfig) { c.Format = FormatCloudEvents }
	for _, c := range []struct {
		name   string
		code   string
		types  map[string]uint32
		change func(*EncoderConfig)
		values []string
	}{
		{"no event id", PoisonEventIDNull, nil, nil, nil},
		{"empty event id", PoisonEventIDEmpty, typed("event_id", oidText), nil, []string{"event_id="}},
		{"no type of a CloudEvent", PoisonNoType, nil, cloud, []string{"event_id=" + testID}},
		{"empty type of a CloudEvent", PoisonNoType, nil, cloud, []string{"event_id=" + testID, "event_type="}},
		{"wildcard topic", PoisonSubjectInvalid, nil, nil, []string{"event_id=" + testID, "topic=a.*"}},
		{"empty topic", PoisonSubjectInvalid, nil, nil, []string{"event_id=" + testID, "topic="}},
		{"topic with an empty token", PoisonSubjectInvalid, nil, nil, []string{"event_id=" + testID, "topic=a..b"}},
		{"API topic", PoisonSubjectReserved, nil, nil, []string{"event_id=" + testID, "topic=$JS.API.STREAM.PURGE.x"}},
		{"inbox topic", PoisonSubjectReserved, nil, nil, []string{"event_id=" + testID, "topic=_INBOX.a"}},
		{"long topic", PoisonSubjectTooLong, nil, nil, []string{"event_id=" + testID, "topic=" + strings.Repeat("a", 1025)}},
		{"headers no object", PoisonHeadersInvalid, nil, nil, []string{"event_id=" + testID, "headers=[1]"}},
		{"header no string", PoisonHeadersInvalid, nil, nil, []string{"event_id=" + testID, `headers={"a":1}`}},
		{"header name", PoisonHeadersInvalid, nil, nil, []string{"event_id=" + testID, `headers={"a b":"1"}`}},
		{"headers too large", PoisonHeadersTooLarge, nil, nil, []string{"event_id=" + testID, `headers={"a":"` + strings.Repeat("x", 65535) +
			`"}`}},
		{"not a number", PoisonNotNumber, typed("aggregate_version", 701), nil, []string{"event_id=" + testID, "aggregate_version=NaN"}},
		{"not UTF-8", PoisonNotUTF8, typed("payload", oidText), nil, []string{"event_id=" + testID, "payload=\xff"}},
		{"not hex", PoisonBytea, typed("payload", oidBytea), nil, []string{"event_id=" + testID, `payload=\xzz`}},
	} {
		t.Run(c.name, func(t *testing.T) {
			if _, why := encoder(t, c.change).Encode(row(t, c.types, c.values...)); why == nil || why.Code != c.code {
				t.Fatalf("got %v, want poison %s", why, c.code)
			}
		})
	}
}

func TestExtensionsOfRowsAreValidAttributesOfCloudEvents(t *testing.T) {
	var ignored []string
	change := func(c *EncoderConfig) { c.HeaderIgnored = func(name string) { ignored = append(ignored, name) } }
	event := row(t, nil, "event_id="+testID, "aggregate_type=order", "aggregate_id=", "event_type=placed", "payload={}",
		`headers={"ce-foo":"f é%","ce-my_attr":"1","CE-bar":"2","ce-id":"4","ce-time":"now","ce-subject":"s","tenant":"a é"}`)
	cloud := encoder(t, func(c *EncoderConfig) { change(c); c.Format = FormatCloudEvents })
	_, attributes, _ := strings.Cut(text(encode(t, cloud, event)), "ce-specversion")
	expect(t, "cloudevents", attributes, `: 1.0
ce-id: 0f0e0d0c-0b0a-4908-8706-050403020100
ce-source: 7000/outbox
ce-type: placed
ce-bar: 2
ce-foo: f%20%C3%A9%25
ce-my_attr: 1
tenant: a é
Content-Type: application/json

{}`)
	if got := strings.Join(ignored, " "); got != "ce-id ce-subject ce-time" {
		t.Errorf("left out: %s", got)
	}
	// In other formats they are headers as any.
	if got := text(encode(t, encoder(t, change), event)); !strings.Contains(got, "ce-my_attr: 1\n") ||
		!strings.Contains(got, "ce-foo: f é%\n") {
		t.Errorf("got %s", got)
	}
}

func TestHeadersColumnCannotReplaceOurs(t *testing.T) {
	var ignored []string
	e := encoder(t, func(c *EncoderConfig) { c.HeaderIgnored = func(name string) { ignored = append(ignored, name) } })
	m := encode(t, e, row(t, nil, "event_id="+testID,
		`headers={"nats-msg-id":"x","KV-Operation":"DEL","Status":"503","description":"No Messages","Outbox-Position":"9","content-TYPE":"z","ok":"a\r\nNats-Msg-Id: y","traceparent":"t"}`))
	expect(t, "ignored", strings.Join(ignored, " "), "KV-Operation Outbox-Position Status description nats-msg-id")
	for name, want := range map[string]string{
		"Nats-Msg-Id": testID, "Outbox-Position": testPosition.String(), "Content-Type": "z",
		"ok": "a%0D%0ANats-Msg-Id: y", "traceparent": "t",
	} {
		expect(t, name, headerOf(m, name), want)
	}
	n := 0
	for range m.Headers {
		n++
	}
	if n != 7 {
		t.Errorf("%d headers, want 7:\n%s", n, text(m))
	}
}

func TestAMessageSharesNoMemoryWithEventOrEncoder(t *testing.T) {
	e := encoder(t, nil)
	first := encode(t, e, row(t, nil, fullRow...))
	before := text(first)
	encode(t, e, row(t, nil, "event_id=11111111-1111-4111-8111-111111111111", "aggregate_type=zzzzzzzzzzzz", "event_type=yyyyyyyy",
		`payload={"x":"`+strings.Repeat("q", 300)+`"}`))
	expect(t, "first message", text(first), before)
}

func TestSubjectFilters(t *testing.T) {
	for _, c := range []struct {
		filter, subject string
		want            bool
	}{
		{"outbox.>", "outbox.a.b", true}, {"outbox.>", "outbox", false}, {"outbox.>", "outboxx.a", false}, {">", "a", true},
		{"a.*", "a.b", true}, {"a.*", "a.b.c", false}, {"a.*.c", "a.b.c", true}, {"a.b", "a.b", true}, {"a.b", "a", false}, {"a", "a.b", false},
	} {
		if got := subjectMatches(c.filter, c.subject); got != c.want {
			t.Errorf("%q covers %q: %v", c.filter, c.subject, got)
		}
	}
}

func BenchmarkEncode(b *testing.B) {
	template, err := ParseTemplate("outbox.{aggregate_type}.{event_type}", decode.Mapping{})
	if err != nil {
		b.Fatal(err)
	}
	e := NewEncoder(EncoderConfig{Template: template, Format: FormatEnvelope, SystemID: "7000", Source: "outbox",
		HeaderIgnored: func(string) {}})
	ev := row(b, nil, fullRow[:8]...)
	b.ReportAllocs()
	for b.Loop() {
		if _, why := e.Encode(ev); why != nil {
			b.Fatal(why)
		}
	}
}

func TestReusedMemoryMixesNoMessages(t *testing.T) {
	long, short := row(t, nil, fullRow...), row(t, nil, "event_id=1", "topic=a", "payload=1")
	e := encoder(t, nil)
	e.Reuse(encode(t, e, long))
	first, second := encode(t, e, short), encode(t, e, long)
	expect(t, "first", text(first), text(encode(t, encoder(t, nil), short)))
	expect(t, "second", text(second), text(encode(t, encoder(t, nil), long)))
}
