package decode_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgtype"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
)

const (
	outboxOID = 16400
	xid       = 7
)

var (
	outbox     = decode.TableName{Schema: "public", Name: "outbox"}
	commitTime = time.Unix(1e9, 0)
)

var standardColumns = []decode.Column{
	{Name: "id", TypeOID: pgtype.Int8OID},
	{Name: "event_id", TypeOID: pgtype.UUIDOID},
	{Name: "aggregate_type", TypeOID: pgtype.TextOID},
	{Name: "aggregate_id", TypeOID: pgtype.TextOID},
	{Name: "aggregate_version", TypeOID: pgtype.Int8OID},
	{Name: "event_type", TypeOID: pgtype.TextOID},
	{Name: "event_version", TypeOID: pgtype.Int4OID},
	{Name: "topic", TypeOID: pgtype.TextOID},
	{Name: "payload", TypeOID: pgtype.JSONBOID},
	{Name: "headers", TypeOID: pgtype.JSONBOID},
	{Name: "traceparent", TypeOID: pgtype.TextOID},
	{Name: "occurred_at", TypeOID: pgtype.TimestamptzOID},
}

// standardRow returns an Insert message for standardColumns, with a payload of 292 bytes.
func standardRow() []byte {
	return decodetest.Insert(outboxOID,
		[]byte("123456"),
		[]byte("0b6d4a3e-8c1f-4a55-9d8e-2f6f0a1b2c3d"),
		[]byte("order"),
		[]byte("order-4711"),
		[]byte("17"),
		[]byte("placed"),
		[]byte("1"),
		nil,
		[]byte(`{"total": "`+strings.Repeat("x", 279)+`"}`),
		nil,
		[]byte("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
		[]byte("2026-02-01 12:30:00.123456+00"),
	)
}

// relationMessage returns a Relation message that defines or redefines outboxOID.
func relationMessage(name string, columns []decode.Column) []byte {
	return decodetest.Relation(decode.Relation{OID: outboxOID, Schema: "public", Name: name, Columns: columns})
}

// decoderInTransaction returns a Decoder that is ready for a standardRow.
func decoderInTransaction(tb testing.TB, cfg decode.Config) *decode.Decoder {
	tb.Helper()

	decoder := decode.New(cfg)
	mustDecode(tb, decoder, decodetest.Begin(0x16B3748, commitTime, xid), relationMessage("outbox", standardColumns))

	return decoder
}

// mustDecode decodes the messages and returns the last change.
func mustDecode(tb testing.TB, decoder *decode.Decoder, messages ...[]byte) (last decode.Change) {
	tb.Helper()

	for _, msg := range messages {
		change, err := decoder.Decode(msg)
		if err != nil {
			tb.Fatal(err)
		}

		last = change
	}

	return last
}

func mustMap(text string) decode.Mapping {
	mapping, err := definition.ParseMapping(text)
	if err != nil {
		panic(err)
	}

	return mapping
}

// formatValues lists the non-NULL values of an event, one per line.
func formatValues(event *decode.Event, mapping decode.Mapping) string {
	var text strings.Builder

	for field := range decode.Field(decode.NumFields) {
		if value := event.Value(field); value != nil {
			fmt.Fprintf(&text, "  %s %q\n", field, value)
		}
	}

	for i, extra := range mapping.Extra() {
		if value := event.Extra(i); value != nil {
			fmt.Fprintf(&text, "  {%s} %q\n", extra.Name, value)
		}
	}

	return text.String()
}
