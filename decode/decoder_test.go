package decode_test

import (
	"errors"
	"slices"
	"testing"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
)

func TestEventHasTheTimelineOfItsCommit(t *testing.T) {
	history := decode.Timelines{
		Switches: []decode.TimelineSwitch{{Timeline: 1, EndLSN: 100}, {Timeline: 2, EndLSN: 200}},
		Current:  3,
	}

	decoder := decode.New(decode.Config{Table: outbox, Timelines: history})
	mustDecode(t, decoder, relationMessage("outbox", standardColumns))

	for commitLSN, want := range map[pglogrepl.LSN]uint32{99: 1, 100: 2, 199: 2, 200: 3} {
		event := mustDecode(t, decoder, decodetest.Begin(commitLSN, commitTime, xid), standardRow()).Event
		mustDecode(t, decoder, decodetest.Commit(commitLSN, commitLSN+10, commitTime))

		if got := event.Position.Timeline; got != want {
			t.Errorf("commit at %d is on timeline %d, want %d", commitLSN, got, want)
		}
	}
}

func TestAcceptRelationRunsOncePerRelationMessage(t *testing.T) {
	var calls []string
	accept := func(relation decode.Relation) (bool, error) {
		calls = append(calls, relation.Name)
		return relation.Name == "outbox_p1", nil
	}
	decoder := decoderInTransaction(t, decode.Config{Table: outbox, AcceptRelation: accept})

	for table, want := range map[string]decode.ChangeKind{
		"outbox":    decode.ChangeEvent,
		"outbox_p1": decode.ChangeEvent,
		"archive":   decode.ChangeNone,
	} {
		change := mustDecode(t, decoder, relationMessage(table, standardColumns), standardRow(), standardRow())
		if change.Kind != want {
			t.Errorf("row of %s: got kind %d, want %d", table, change.Kind, want)
		}
	}

	slices.Sort(calls)
	if want := []string{"archive", "outbox_p1"}; !slices.Equal(calls, want) {
		t.Errorf("called for %q, want %q", calls, want)
	}
}

func TestAcceptRelationErrorIsReturned(t *testing.T) {
	errUnreachable := errors.New("server unreachable")
	accept := func(decode.Relation) (bool, error) { return false, errUnreachable }

	decoder := decoderInTransaction(t, decode.Config{Table: outbox, AcceptRelation: accept})
	mustDecode(t, decoder, relationMessage("other", standardColumns))

	if _, err := decoder.Decode(standardRow()); !errors.Is(err, errUnreachable) {
		t.Errorf("got %v, want %v", err, errUnreachable)
	}
}

func TestRequiredAndMappedColumnsMustExist(t *testing.T) {
	columns := []decode.Column{{Name: "event_id"}, {Name: "payload"}}

	tests := []struct {
		mapping    string
		required   []decode.Field
		wantField  string
		wantColumn string
	}{
		{required: idAndPayload},
		{mapping: "topic=", required: idAndPayload},
		{mapping: "topic=subject", required: idAndPayload, wantField: "topic", wantColumn: "subject"},
		{mapping: "tenant=tenant_id", required: idAndPayload, wantField: "tenant", wantColumn: "tenant_id"},
		{mapping: "payload=", required: idAndPayload, wantField: "payload"},
		{mapping: "event_id=id", wantField: "event_id", wantColumn: "id"},
		{required: []decode.Field{decode.FieldEventType}, wantField: "event_type", wantColumn: "event_type"},
	}

	for _, test := range tests {
		decoder := decoderInTransaction(t, decode.Config{Table: outbox, Mapping: mustMap(test.mapping), Required: test.required})
		mustDecode(t, decoder, relationMessage("outbox", columns))

		row := decodetest.Insert(outboxOID, []byte("1"), []byte("{}"))
		if test.wantField == "" {
			mustDecode(t, decoder, row)
			continue
		}

		_, err := decoder.Decode(row)

		missing, ok := errors.AsType[*decode.MissingColumnError](err)
		if !ok || missing.Column != test.wantColumn {
			t.Errorf("mapping %q: got %v, want column %q to be missing", test.mapping, err, test.wantColumn)
		}

		if ok && missing.Field != test.wantField {
			t.Errorf("mapping %q: got field %s, want %s", test.mapping, missing.Field, test.wantField)
		}
	}
}

func TestInvalidMessagesAreErrors(t *testing.T) {
	begin := decodetest.Begin(100, commitTime, xid)
	relation := relationMessage("outbox", standardColumns)

	const firstFormatOffset = 8
	binaryRow := standardRow()
	binaryRow[firstFormatOffset] = pglogrepl.TupleDataTypeBinary

	for name, messages := range map[string][][]byte{
		"empty":                      {{}},
		"row outside a transaction":  {relation, standardRow()},
		"row of an unknown relation": {begin, standardRow()},
		"row with too few columns":   {begin, relation, decodetest.Insert(outboxOID, nil)},
		"binary value":               {begin, relation, binaryRow},
		"Begin Prepare":              {{'b'}},
		"Stream Start":               {{'S'}},
	} {
		last := len(messages) - 1
		decoder := decode.New(decode.Config{Table: outbox})
		mustDecode(t, decoder, messages[:last]...)

		change, err := decoder.Decode(messages[last])
		if !errors.Is(err, decode.ErrInvalidMessage) || change != (decode.Change{}) {
			t.Errorf("%s: got %+v, %v; want ErrInvalidMessage", name, change, err)
		}
	}
}

func TestEventOwnsItsBytes(t *testing.T) {
	row := standardRow()
	event := mustDecode(t, decoderInTransaction(t, decode.Config{Table: outbox}), row).Event
	before := formatValues(event, decode.Mapping{})

	// Neither reusing the message nor appending to a value may overwrite the event.
	clear(row)
	_ = append(event.Value(decode.FieldAggregateType), "XXXX"...)

	if after := formatValues(event, decode.Mapping{}); after != before {
		t.Errorf("the event changed from\n%s\nto\n%s", before, after)
	}
}

func TestDecodeAllocatesTwicePerEvent(t *testing.T) {
	row := standardRow()

	for _, mapping := range []string{"", "one=topic,two=traceparent"} {
		decoder := decoderInTransaction(t, decode.Config{Table: outbox, Mapping: mustMap(mapping)})

		allocs := testing.AllocsPerRun(100, func() { mustDecode(t, decoder, row) })
		if allocs > 2 {
			t.Errorf("mapping %q: %.0f allocations, want at most 2", mapping, allocs)
		}
	}
}

func TestByteaIsDecodedByteForByte(t *testing.T) {
	decoder := decoderInTransaction(t, decode.Config{Table: outbox})
	mustDecode(t, decoder, relationMessage("outbox", []decode.Column{{Name: "payload", TypeOID: pgtype.ByteaOID}}))

	appendToPrefix := func(text string) ([]byte, error) {
		event := mustDecode(t, decoder, decodetest.Insert(outboxOID, []byte(text))).Event
		return event.AppendBytea([]byte("prefix"), decode.FieldPayload)
	}

	for text, want := range map[string]string{`\x`: "prefix", `\x005cff`: "prefix\x00\x5c\xff"} {
		if got, err := appendToPrefix(text); err != nil || string(got) != want {
			t.Errorf("%q: got %q, %v; want %q", text, got, err, want)
		}
	}

	for _, text := range []string{"", `\x0`, `\xzz`, `\000abc`} {
		if got, err := appendToPrefix(text); err == nil {
			t.Errorf("%q was accepted as %q", text, got)
		}
	}
}

func TestDomainHasItsBaseTypesKind(t *testing.T) {
	const domainOID = 0x4142

	for baseType, want := range map[string]decode.TypeKind{
		"jsonb":       decode.KindJSON,
		"bpchar":      decode.KindPadded,
		"oid":         decode.KindInteger,
		"timestamptz": decode.KindTimestampTZ,
		"money":       decode.KindOther,
	} {
		change := mustDecode(t, decoderInTransaction(t, decode.Config{Table: outbox}),
			[]byte("Y\x00\x00\x41\x42\x00"+baseType+"\x00"),
			relationMessage("outbox", []decode.Column{{Name: "payload", TypeOID: domainOID}}),
			decodetest.Insert(outboxOID, nil),
		)

		if got := change.Event.Kind(decode.FieldPayload); got != want {
			t.Errorf("domain over %s: got kind %d, want %d", baseType, got, want)
		}
	}
}
