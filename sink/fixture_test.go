package sink

import (
	"cmp"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgtype"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) {
	os.Exit(testenv.Main(m))
}

const (
	testID     = "0f0e0d0c-0b0a-4908-8706-050403020100"
	testStream = "EVENTS"
)

var standardColumns = []decode.Column{
	{Name: "event_id", TypeOID: pgtype.UUIDOID},
	{Name: "aggregate_type", TypeOID: pgtype.TextOID},
	{Name: "aggregate_id", TypeOID: pgtype.TextOID},
	{Name: "aggregate_version", TypeOID: pgtype.Int8OID},
	{Name: "event_type", TypeOID: pgtype.TextOID},
	{Name: "event_version", TypeOID: pgtype.Int4OID},
	{Name: "topic", TypeOID: pgtype.TextOID},
	{Name: "payload", TypeOID: pgtype.JSONOID},
	{Name: "headers", TypeOID: pgtype.JSONOID},
	{Name: "traceparent", TypeOID: pgtype.TextOID},
	{Name: "occurred_at", TypeOID: pgtype.TimestamptzOID},
}

// row maps columns of the standard table to their text. Absent columns are NULL.
type row map[string]string

// types overrides the type OIDs of columns.
type types map[string]uint32

var fullRow = row{
	"event_id":          testID,
	"aggregate_type":    "order",
	"aggregate_id":      "o-1",
	"aggregate_version": "7",
	"event_type":        "placed",
	"event_version":     "2",
	"payload":           `{"total": 0.10, "id": 1234567890123456789}`,
	"occurred_at":       "2026-02-01 03:04:05.06+00",
	"traceparent":       "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
	"headers":           `{"tenant":"a b","x":"1"}`,
}

// rowWith returns a row with an event ID and one more value.
func rowWith(column, text string) row {
	return row{"event_id": testID, column: text}
}

func (r row) event(tb testing.TB) *decode.Event {
	tb.Helper()

	return r.typedEvent(tb, nil)
}

func (r row) typedEvent(tb testing.TB, overrides types) *decode.Event {
	tb.Helper()

	event, err := r.decode(overrides)
	if err != nil {
		tb.Fatal(err)
	}

	return event
}

// decode passes the row through a decoder, at position 1:0/16B3748:0.
func (r row) decode(overrides types) (*decode.Event, error) {
	relation := decode.Relation{OID: 1, Schema: "public", Name: "outbox", Columns: slices.Clone(standardColumns)}
	values := make([][]byte, len(standardColumns))

	for i, column := range standardColumns {
		relation.Columns[i].TypeOID = cmp.Or(overrides[column.Name], column.TypeOID)
		if text, ok := r[column.Name]; ok {
			values[i] = []byte(text)
		}
	}

	decoder := decode.New(decode.Config{
		Table:     decode.TableName{Schema: relation.Schema, Name: relation.Name},
		Timelines: decode.Timelines{Current: 1},
	})

	for _, message := range [][]byte{decodetest.Begin(0x16B3748, time.Unix(1, 0), 1), decodetest.Relation(relation)} {
		if _, err := decoder.Decode(message); err != nil {
			return nil, err
		}
	}

	change, err := decoder.Decode(decodetest.Insert(relation.OID, values...))

	return change.Event, err
}

func encode(tb testing.TB, encoder *Encoder, event *decode.Event) *Message {
	tb.Helper()

	m, poison := encoder.Encode(event)
	if poison != nil {
		tb.Fatal(poison)
	}

	return m
}

func encodeAs(t *testing.T, format Format, event *decode.Event) *Message {
	t.Helper()

	return encode(t, NewEncoder(EncoderConfig{Format: format, SystemID: "7000"}), event)
}

// render returns the subject, the headers and the body as lines of text.
func render(m *Message) string {
	lines := []string{m.Subject}
	for name, value := range m.Headers {
		lines = append(lines, name+": "+value)
	}

	return strings.Join(lines, "\n") + "\n\n" + string(m.Body()) + "\n"
}

func expectText(t *testing.T, what, got, want string) {
	t.Helper()

	if got != want {
		t.Errorf("%s:\n%s\nwant:\n%s", what, got, want)
	}
}

func expectHeader(t *testing.T, m *Message, name, want string) {
	t.Helper()

	expectText(t, name, maps.Collect(m.Headers)[name], want)
}

// createStream creates testStream, by default with the subjects of defaultTemplate.
func createStream(tb testing.TB, url string, cfg jetstream.StreamConfig) jetstream.Stream {
	tb.Helper()

	cfg.Name = testStream
	if cfg.Subjects == nil {
		cfg.Subjects = SubjectsFor(defaultTemplate)
	}

	stream, err := testenv.JetStream(tb, url).CreateStream(tb.Context(), cfg)
	if err != nil {
		tb.Fatal(err)
	}

	return stream
}

// openStream creates testStream and a publisher for it.
func openStream(tb testing.TB, url string, cfg jetstream.StreamConfig) (*Publisher, jetstream.Stream) {
	tb.Helper()

	stream := createStream(tb, url, cfg)

	publisher, err := NewPublisher(tb.Context(), PublisherConfig{
		Client:     ClientConfig{URL: url},
		Stream:     testStream,
		AckTimeout: testenv.Timeout,
	})
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(publisher.Close)

	return publisher, stream
}
