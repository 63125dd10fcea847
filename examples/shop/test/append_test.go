package test

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"
	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/outbox"
)

// describeRowsSQL prints each row as one line, with "-" for NULL and "now" for a recent time.
const describeRowsSQL = `
SELECT concat_ws('|',
    event_id, aggregate_type, aggregate_id, coalesce(aggregate_version::text, '-'),
    event_type, event_version, coalesce(topic, '-'),
    coalesce(payload::text, '-'), coalesce(headers::text, '-'), coalesce(traceparent, '-'),
    CASE WHEN age(now(), occurred_at) < '1 min' THEN 'now' ELSE occurred_at::text END)
FROM %s
ORDER BY id`

func TestEachDriverStoresEventsInOrder(t *testing.T) {
	t.Parallel()

	const quotedTable = `"Shop ""EU"""."Order.""Box"" ä"`
	table := outbox.Table{Schema: `Shop "EU"`, Name: `Order."Box" ä`}
	url := newDatabase(t, table)

	events := []outbox.Event{
		{AggregateType: "order", AggregateID: "1", Type: "placed"},
		{
			ID:               uuid.NewString(),
			AggregateType:    `or"der\`,
			AggregateID:      "4'2\n\x7f\u2028<&>",
			AggregateVersion: math.MaxInt64,
			Type:             "$1 ?",
			Version:          math.MaxInt32,
			Topic:            "a.b-ä.%20",
			Payload:          []byte(` {"n": 12345678901234567890.1234567890, "a": "\\u0000'"} `),
			Headers:          map[string]string{"b": "a\"\\\r\n'<"},
			Traceparent:      traceparent,
			OccurredAt:       time.Date(2026, 2, 1, 4, 4, 5, 123456000, time.FixedZone("", 3600)),
		},
		{AggregateType: "order", AggregateID: "1", Type: "null", Payload: json.RawMessage("null")},
		{AggregateType: "order", AggregateID: "1", Type: "text", Payload: "null"},
		{AggregateType: "order", AggregateID: "1", Type: "struct", Payload: struct{ N int64 }{1<<53 + 1}},
	}
	wantRows := []string{
		"order|1|-|placed|1|-|-|-|-|now",
		"or\"der\\|4'2\n\x7f\u2028<&>|9223372036854775807|$1 ?|2147483647|a.b-ä.%20|" +
			`{"a": "\\u0000'", "n": 12345678901234567890.1234567890}|{"b": "a\"\\\r\n'<"}|` +
			traceparent + "|2026-02-01 03:04:05.123456+00",
		"order|1|-|null|1|-|-|-|-|now",
		`order|1|-|text|1|-|"null"|-|-|now`,
		`order|1|-|struct|1|-|{"N": 9007199254740993}|-|-|now`,
	}

	for driver, appendTo := range drivers(t, url) {
		t.Run(driver, func(t *testing.T) {
			testenv.Exec(t, url, "TRUNCATE "+quotedTable)

			ids, err := appendTo(table, events...)
			must(t, err)
			if uuid.MustParse(ids[0]).Version() != 7 || ids[1] != events[1].ID {
				t.Errorf("got IDs %s, want a UUIDv7 followed by %s", ids, events[1].ID)
			}

			got := testenv.Query(t, url+"&timezone=UTC", fmt.Sprintf(describeRowsSQL, quotedTable))
			if len(got) != len(wantRows) {
				t.Fatalf("got %d rows, want %d", len(got), len(wantRows))
			}
			for i, row := range wantRows {
				if want := ids[i] + "|" + row; got[i] != want {
					t.Errorf("row %d:\ngot  %s\nwant %s", i, got[i], want)
				}
			}

			statements := testenv.Query(t, url, "SELECT count(DISTINCT cmin::text) FROM "+quotedTable)[0]
			if statements != "1" {
				t.Errorf("the rows were inserted by %s statements, want 1", statements)
			}
		})
	}
}

func TestEmptyTableFieldsHaveDefaults(t *testing.T) {
	t.Parallel()

	tests := []struct{ given, want outbox.Table }{
		{outbox.Table{}, defaultTable},
		{outbox.Table{Name: "events"}, outbox.Table{Schema: "public", Name: "events"}},
		{outbox.Table{Schema: "shop"}, outbox.Table{Schema: "shop", Name: "outbox"}},
	}

	for _, tt := range tests {
		appendTo := withPgx(t, newDatabase(t, tt.want))
		if _, err := appendTo(tt.given, placed(1)); err != nil {
			t.Errorf("%+v: %v", tt.given, err)
		}
	}
}

// expectEventError checks that err names the event at index and mentions the given text.
func expectEventError(t *testing.T, err error, index int, mention string) {
	t.Helper()

	message := fmt.Sprint(err)
	prefix := fmt.Sprintf("append event %d (", index)
	if !strings.HasPrefix(message, prefix) || !strings.Contains(message, mention) {
		t.Errorf("got %v, want an error for event %d mentioning %q", err, index, mention)
	}
}

func TestInvalidEventLeavesTheTransactionUsable(t *testing.T) {
	t.Parallel()

	tx, err := testenv.Connect(t, newDatabase(t, defaultTable)).Begin(t.Context())
	must(t, err)

	tests := map[string]func(*outbox.Event){
		"Type is empty":               func(e *outbox.Event) { e.Type = "" },
		"AggregateID is not UTF-8":    func(e *outbox.Event) { e.AggregateID = "\xff" },
		"empty token":                 func(e *outbox.Event) { e.Topic = "a..b" },
		"is not a UUID":               func(e *outbox.Event) { e.ID = "17" },
		"topic is reserved":           func(e *outbox.Event) { e.Topic = "$JS.API.STREAM.DELETE.OUTBOX" },
		"longer than 1024 bytes":      func(e *outbox.Event) { e.Topic = strings.Repeat("a", 1025) },
		`header "a b" is not a valid`: func(e *outbox.Event) { e.Headers = map[string]string{"a b": ""} },
		`header "a/b" is not a valid`: func(e *outbox.Event) { e.Headers = map[string]string{"a/b": ""} },
		`"nats-msg-id" is reserved`:   func(e *outbox.Event) { e.Headers = map[string]string{"nats-msg-id": ""} },
		"invalid character":           func(e *outbox.Event) { e.Payload = json.RawMessage("{]") },
		"contains a NUL":              func(e *outbox.Event) { e.AggregateID = "a\x00" },
		"NUL character":               func(e *outbox.Event) { e.Payload = json.RawMessage(`{"a": "\\\u0000"}`) },
		"payload is not UTF-8":        func(e *outbox.Event) { e.Payload = []byte("\"\xff\"") },
		`header "a" is not UTF-8`:     func(e *outbox.Event) { e.Headers = map[string]string{"a": "\xff"} },
		`surrogate \ud83d`:            func(e *outbox.Event) { e.Payload = json.RawMessage(`"\ud83d"`) },
		`surrogate \ud83e`:            func(e *outbox.Event) { e.Payload = json.RawMessage(`{"\uD83E\\ude00": 1}`) },
		`surrogate \ude00`:            func(e *outbox.Event) { e.Payload = json.RawMessage(`"\ude00\ud83d"`) },
		"unsupported type":            func(e *outbox.Event) { e.Payload = make(chan int) },
	}

	for mention, invalidate := range tests {
		event := placed(2)
		invalidate(&event)

		_, err := outbox.Append(t.Context(), tx, placed(1), event, placed(3))
		if !errors.Is(err, outbox.ErrInvalidEvent) {
			t.Errorf("got %v, want ErrInvalidEvent", err)
		}
		expectEventError(t, err, 1, mention)
	}

	// A surrogate pair is valid, and so is text that only looks like an escape sequence.
	valid := placed(1)
	valid.Payload = json.RawMessage(`"\ud83d\uDE00 \\ud83d \ufffd \\"`)

	_, err = outbox.Append(t.Context(), tx, valid)
	must(t, err)
}

func TestPostgresErrorsNameTheEvent(t *testing.T) {
	t.Parallel()

	existing := placed(7)
	existing.ID = uuid.NewString()

	sameID := placed(8)
	sameID.ID = existing.ID

	// Go accepts this number, but PostgreSQL does not.
	huge := placed(9)
	huge.Payload = json.RawMessage("1e999999")

	url := newDatabase(t, defaultTable)
	for driver, appendTo := range drivers(t, url) {
		t.Run(driver, func(t *testing.T) {
			testenv.Exec(t, url, "TRUNCATE outbox")
			_, err := appendTo(defaultTable, existing)
			must(t, err)

			_, err = appendTo(defaultTable, placed(1), placed(2), sameID, placed(3))
			expectEventError(t, err, 2, "outbox_event_id_key")

			_, err = appendTo(defaultTable, placed(1), placed(2), placed(7), placed(3))
			expectEventError(t, err, 2, "_aggregate_version_event__key")

			_, err = appendTo(defaultTable, huge)
			expectEventError(t, err, 0, "overflows numeric")

			// PostgreSQL does not say which of several events has it.
			_, err = appendTo(defaultTable, placed(1), huge)
			if err == nil || !strings.HasPrefix(err.Error(), "append 2 events") {
				t.Errorf("got %v, want an error that names no event", err)
			}
		})
	}
}

func TestInsertPrivilegeIsSufficient(t *testing.T) {
	t.Parallel()

	url := newDatabase(t, defaultTable)
	role := testenv.UniqueName("producer")
	testenv.Exec(t, url, "CREATE ROLE "+role+" LOGIN", "GRANT INSERT ON outbox TO "+role)

	for driver, appendTo := range drivers(t, testenv.WithUser(t, url, role, "")) {
		if _, err := appendTo(defaultTable, placed(0)); err != nil {
			t.Errorf("%s: %v", driver, err)
		}
	}
}

func TestTraceContextDefaultsToTheCurrentSpan(t *testing.T) {
	t.Parallel()

	state, err := trace.ParseTraceState("vendor=1")
	must(t, err)

	ctx := trace.ContextWithSpanContext(t.Context(), trace.NewSpanContext(trace.SpanContextConfig{
		TraceID:    trace.TraceID{1},
		SpanID:     trace.SpanID{2},
		TraceFlags: trace.FlagsSampled,
		TraceState: state,
	}))

	explicit := placed(2)
	explicit.Traceparent = traceparent

	implicit := placed(1)
	implicit.Headers = map[string]string{"tenant": "blue"}

	url := newDatabase(t, defaultTable)
	err = pgx.BeginFunc(ctx, testenv.Connect(t, url), func(tx pgx.Tx) error {
		_, err := outbox.Append(ctx, tx, implicit, explicit)
		return err
	})
	must(t, err)

	got := testenv.Query(t, url, "SELECT concat_ws(' ', traceparent, headers) FROM outbox ORDER BY id")
	want := []string{`00-01000000000000000000000000000000-0200000000000000-01 {"tenant": "blue", "tracestate": "vendor=1"}`, traceparent}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}

	if len(implicit.Headers) != 1 {
		t.Errorf("Append has changed the caller's headers to %v", implicit.Headers)
	}
}
