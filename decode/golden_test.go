package decode_test

import (
	"bytes"
	"encoding/hex"
	"flag"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
)

var update = flag.Bool("update", false, "rewrite the golden files testdata/*.txt")

var (
	idAndPayload    = []decode.Field{decode.FieldEventID, decode.FieldPayload}
	defaultRequired = []decode.Field{decode.FieldEventID, decode.FieldPayload, decode.FieldAggregateType, decode.FieldEventType}
)

// recordings has the configuration for each file testdata/*.wal. The files were recorded on
// PostgreSQL 15 with pg_logical_slot_get_binary_changes. Each line is a message in hex, or a comment
// with the statement that caused the following messages.
var recordings = map[string]decode.Config{
	"outbox":         {Table: outbox, Required: defaultRequired},
	"kinds":          {Table: outbox, Mapping: mustMap("shade=color")},
	"copy":           {Table: outbox},
	"interleaved":    {Table: outbox, Timelines: decode.Timelines{Current: 1}},
	"layout":         {Table: outbox, Required: idAndPayload},
	"renamed-column": {Table: outbox, Required: defaultRequired},
	"renamed-table":  {Table: outbox},
	"partition-root": {Table: outbox, AcceptRelation: isPartition},
	"partition-leaf": {Table: outbox, AcceptRelation: isPartition},
	"values":         {Table: outbox, Mapping: mustMap("amount=amount")},
	"json":           {Table: outbox},
	"names": {
		Table:   decode.TableName{Schema: "Billing-EU", Name: "Order.Outbox"},
		Mapping: mustMap(`event_id=Id,payload="Payload",aggregate_id=user,aggregate_type=order,who=user`),
	},
}

func isPartition(relation decode.Relation) (bool, error) {
	return slices.Contains([]string{"outbox_1", "outbox_2a", "outbox_3"}, relation.Name), nil
}

func readRecording(tb testing.TB, name string) (messages [][]byte) {
	tb.Helper()

	content, err := os.ReadFile("testdata/" + name + ".wal")
	if err != nil {
		tb.Fatal(err)
	}

	for line := range strings.Lines(string(content)) {
		if strings.HasPrefix(line, "#") {
			continue
		}

		msg, err := hex.DecodeString(strings.TrimSpace(line))
		if err != nil {
			tb.Fatal(err)
		}

		messages = append(messages, msg)
	}

	return messages
}

func TestRecordingsMatchTheGoldenFiles(t *testing.T) {
	for name, cfg := range recordings {
		got := transcribe(cfg, readRecording(t, name))
		goldenFile := "testdata/" + name + ".txt"

		if *update {
			if err := os.WriteFile(goldenFile, []byte(got), 0o644); err != nil {
				t.Fatal(err)
			}
		}

		want, err := os.ReadFile(goldenFile)
		if err != nil {
			t.Fatal(err)
		}
		if got != string(want) {
			t.Errorf("%s: got:\n%s\nwant:\n%s", name, got, want)
		}
	}
}

// transcribe decodes the messages and describes each event, commit and error.
func transcribe(cfg decode.Config, messages [][]byte) string {
	var text strings.Builder
	decoder := decode.New(cfg)

	for _, msg := range messages {
		change, err := decoder.Decode(msg)

		switch {
		case err != nil:
			fmt.Fprintf(&text, "error %v\n", err)
		case change.Kind == decode.ChangeCommit:
			fmt.Fprintf(&text, "commit end %s\n", change.CommitEndLSN)
		case change.Kind == decode.ChangeEvent:
			fmt.Fprintf(&text, "event %s at %s\n", change.Event.Position, change.Event.CommitTime.Format("15:04:05.000000"))
			text.WriteString(formatValues(change.Event, cfg.Mapping))
		}
	}

	return text.String()
}

func TestValuesAgreeWithPglogrepl(t *testing.T) {
	for name, cfg := range recordings {
		t.Run(name, func(t *testing.T) {
			decoder := decode.New(cfg)
			relations := map[uint32]*pglogrepl.RelationMessage{}

			for _, msg := range readRecording(t, name) {
				change, err := decoder.Decode(msg)
				if err != nil {
					// The golden files specify which recordings fail.
					return
				}

				switch want := parseWithPglogrepl(t, msg).(type) {
				case *pglogrepl.RelationMessage:
					relations[want.RelationID] = want
				case *pglogrepl.CommitMessage:
					if change.CommitEndLSN != want.TransactionEndLSN {
						t.Errorf("commit ends at %s, want %s", change.CommitEndLSN, want.TransactionEndLSN)
					}
				case *pglogrepl.InsertMessage:
					if change.Event != nil {
						expectValues(t, change.Event, cfg.Mapping, valuesByColumn(relations[want.RelationID], want))
					}
				}
			}
		})
	}
}

func TestDecodetestReproducesTheRecordings(t *testing.T) {
	for name := range recordings {
		for _, want := range readRecording(t, name) {
			var got []byte

			switch msg := parseWithPglogrepl(t, want).(type) {
			case *pglogrepl.BeginMessage:
				got = decodetest.Begin(msg.FinalLSN, msg.CommitTime, msg.Xid)
			case *pglogrepl.CommitMessage:
				got = decodetest.Commit(msg.CommitLSN, msg.TransactionEndLSN, msg.CommitTime)
			case *pglogrepl.InsertMessage:
				got = decodetest.Insert(msg.RelationID, insertedValues(msg)...)
			default:
				continue
			}

			if !bytes.Equal(got, want) {
				t.Errorf("%s: got %x, want %x", name, got, want)
			}
		}
	}
}

func expectValues(t *testing.T, event *decode.Event, mapping decode.Mapping, row map[string][]byte) {
	t.Helper()

	for field := range decode.Field(decode.NumFields) {
		want := row[mapping.Column(field)]

		// Unlike bytes.Equal, this distinguishes NULL from an empty value.
		if got := event.Value(field); !reflect.DeepEqual(got, want) {
			t.Errorf("%s is %q, want %q", field, got, want)
		}
	}
}

func parseWithPglogrepl(t *testing.T, msg []byte) pglogrepl.Message {
	t.Helper()

	parsed, err := pglogrepl.Parse(msg)
	if err != nil {
		t.Fatal(err)
	}

	return parsed
}

// insertedValues returns the values of a row. Only NULL is nil.
func insertedValues(insert *pglogrepl.InsertMessage) [][]byte {
	values := make([][]byte, len(insert.Tuple.Columns))
	for i, column := range insert.Tuple.Columns {
		if column.DataType != pglogrepl.TupleDataTypeNull {
			values[i] = append([]byte{}, column.Data...)
		}
	}

	return values
}

func valuesByColumn(relation *pglogrepl.RelationMessage, insert *pglogrepl.InsertMessage) map[string][]byte {
	row := map[string][]byte{}
	for i, value := range insertedValues(insert) {
		row[relation.Columns[i].Name] = value
	}

	return row
}
