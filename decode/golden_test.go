package decode_test

import (
	"bufio"
	"bytes"
	"encoding/hex"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
)

var update = flag.Bool("update", false, "write what is decoded to testdata/*.txt")

var (
	outbox = decode.TableName{Schema: "public", Name: "outbox"}
	needed = []decode.Field{decode.FieldEventID, decode.FieldPayload, decode.FieldAggregateType, decode.FieldEventType}
)

func mapping(s string) decode.Mapping {
	m, err := decode.ParseMapping(s)
	if err != nil {
		panic(err)
	}
	return m
}

// recordings are testdata/*.wal and how they are decoded. Each line of such a file is a message of PostgreSQL 15 in
// hex (pg_logical_slot_get_binary_changes), under a comment with the statement that wrote it.
var recordings = map[string]decode.Config{
	"outbox":         {Table: outbox, Required: needed},
	"kinds":          {Table: outbox, Mapping: mapping("shade=color")},
	"copy":           {Table: outbox},
	"interleaved":    {Table: outbox, Timelines: decode.Timelines{Current: 1}},
	"layout":         {Table: outbox, Required: []decode.Field{decode.FieldEventID, decode.FieldPayload}},
	"renamed-column": {Table: outbox, Required: needed},
	"renamed-table":  {Table: outbox},
	"partition-root": {Table: outbox, AcceptRelation: isPartition},
	"partition-leaf": {Table: outbox, AcceptRelation: isPartition},
	"values":         {Table: outbox, Mapping: mapping("amount=amount")},
	"json":           {Table: outbox},
	"names": {
		Table:   decode.TableName{Schema: "Billing-EU", Name: "Order.Outbox"},
		Mapping: mapping(`event_id=Id,payload="Payload",aggregate_id=user,aggregate_type=order,who=user`),
	},
}

func isPartition(r decode.Relation) (bool, error) {
	return r.Name == "outbox_1" || r.Name == "outbox_2a" || r.Name == "outbox_3", nil
}

// read returns the messages of a recording.
func read(tb testing.TB, name string) (messages [][]byte) {
	tb.Helper()
	content, err := os.ReadFile("testdata/" + name + ".wal")
	if err != nil {
		tb.Fatal(err)
	}
	lines := bufio.NewScanner(bytes.NewReader(content))
	for lines.Buffer(nil, 1<<20); lines.Scan(); {
		if strings.HasPrefix(lines.Text(), "#") {
			continue
		}
		m, err := hex.DecodeString(lines.Text())
		if err != nil {
			tb.Fatal(err)
		}
		messages = append(messages, m)
	}
	return messages
}

func mustDecode(tb testing.TB, d *decode.Decoder, m []byte) decode.Change {
	tb.Helper()
	c, err := d.Decode(m)
	if err != nil {
		tb.Fatal(err)
	}
	return c
}

// TestRecordingsOfARealServer compares what is decoded with the text beside each recording.
func TestRecordingsOfARealServer(t *testing.T) {
	for name, config := range recordings {
		var b strings.Builder
		d := decode.New(config)
		for _, m := range read(t, name) {
			change, err := d.Decode(m)
			switch {
			case err != nil:
				fmt.Fprintf(&b, "error %v\n", err)
			case change.Kind == decode.ChangeCommit:
				fmt.Fprintf(&b, "commit end %s\n", change.CommitEndLSN)
			case change.Kind == decode.ChangeEvent:
				fmt.Fprintf(&b, "event %s at %s\n%s", change.Event.Position, change.Event.CommitTime.Format("15:04:05.000000"),
					contents(change.Event, config.Mapping))
			}
		}
		file := "testdata/" + name + ".txt"
		if *update {
			if err := os.WriteFile(file, []byte(b.String()), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if want, err := os.ReadFile(file); err != nil || b.String() != string(want) {
			t.Errorf("%s: %v, decoded:\n%s\nwant:\n%s", name, err, b.String(), want)
		}
	}
}

// contents lists all values of an event but NULL.
func contents(e *decode.Event, m decode.Mapping) string {
	var b strings.Builder
	for i := range decode.NumFields {
		if v := e.Value(decode.Field(i)); v != nil {
			fmt.Fprintf(&b, "  %s %q\n", decode.Field(i), v)
		}
	}
	for i, x := range m.Extra() {
		if v := e.Extra(i); v != nil {
			fmt.Fprintf(&b, "  {%s} %q\n", x.Name, v)
		}
	}
	return b.String()
}

// TestValuesAgreeWithPglogrepl reads the recordings with another implementation.
func TestValuesAgreeWithPglogrepl(t *testing.T) {
	for name, config := range recordings {
		d, relations := decode.New(config), map[uint32]*pglogrepl.RelationMessage{}
		for _, m := range read(t, name) {
			c, err := d.Decode(m)
			if err != nil {
				break // of a renamed column
			}
			switch other, err := pglogrepl.Parse(m); x := other.(type) {
			case *pglogrepl.RelationMessage:
				relations[x.RelationID] = x
			case *pglogrepl.CommitMessage:
				if x.TransactionEndLSN != c.CommitEndLSN {
					t.Errorf("%s: commit ends at %s, want %s", name, c.CommitEndLSN, x.TransactionEndLSN)
				}
			case *pglogrepl.InsertMessage:
				for i := range decode.NumFields {
					if f := decode.Field(i); c.Event != nil {
						compare(t, name, relations[x.RelationID], x.Tuple, config.Mapping.Column(f), c.Event.Value(f))
					}
				}
			case nil:
				t.Errorf("%s: %v", name, err)
			}
			if got := encode(t, m); got != nil && !bytes.Equal(got, m) {
				t.Errorf("%s: decodetest writes %x, want %x", name, got, m)
			}
		}
	}
}

func compare(t *testing.T, name string, r *pglogrepl.RelationMessage, row *pglogrepl.TupleData, column string, got []byte) {
	t.Helper()
	var want []byte
	for i, c := range r.Columns {
		if c.Name == column && row.Columns[i].DataType != 'n' {
			want = append([]byte{}, row.Columns[i].Data...)
		}
	}
	if !bytes.Equal(got, want) || (got == nil) != (want == nil) {
		t.Errorf("%s: column %s is %q, want %q", name, column, got, want)
	}
}

// encode writes a message again with decodetest; nil if that cannot write it.
func encode(t *testing.T, m []byte) []byte {
	t.Helper()
	parsed, err := pglogrepl.Parse(m)
	if err != nil {
		t.Fatal(err)
	}
	switch x := parsed.(type) {
	case *pglogrepl.BeginMessage:
		return decodetest.Begin(x.FinalLSN, x.CommitTime, x.Xid)
	case *pglogrepl.CommitMessage:
		return decodetest.Commit(x.CommitLSN, x.TransactionEndLSN, x.CommitTime)
	case *pglogrepl.InsertMessage:
		var row [][]byte
		for _, c := range x.Tuple.Columns {
			if c.DataType == 't' && c.Data == nil {
				c.Data = []byte{}
			}
			row = append(row, c.Data)
		}
		return decodetest.Insert(x.RelationID, row...)
	default:
		return nil
	}
}
