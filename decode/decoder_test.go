package decode_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
)

func hintOf(err error) string {
	var hinted interface {
		error
		Hint() string
	}
	if errors.As(err, &hinted) {
		return hinted.Hint()
	}
	return ""
}

func TestTimelineOfAnEventIsTheOneThatHoldsItsCommit(t *testing.T) {
	history := decode.Timelines{Current: 3, Switches: []decode.TimelineSwitch{{Timeline: 1, EndLSN: 100}, {Timeline: 2, EndLSN: 200}}}
	d := decode.New(decode.Config{Table: outbox, Timelines: history})
	at := time.Unix(1e9, 0)
	mustDecode(t, d, decodetest.Relation(standardRelation))
	for _, tc := range []struct {
		commitLSN pglogrepl.LSN
		want      uint32
	}{{99, 1}, {100, 2}, {199, 2}, {200, 3}} {
		mustDecode(t, d, decodetest.Begin(tc.commitLSN, at, 7))
		c := mustDecode(t, d, standardRow())
		mustDecode(t, d, decodetest.Commit(tc.commitLSN, tc.commitLSN+10, at))
		if got := c.Event.Position.Timeline; got != tc.want {
			t.Errorf("commit at %d is on timeline %d, want %d", tc.commitLSN, got, tc.want)
		}
	}
}

func TestOtherRelationsAreAskedForOnceAndAfterAChange(t *testing.T) {
	var asked []string
	down := errors.New("the catalog is away")
	d := begun(t, decode.Config{Table: outbox, AcceptRelation: func(r decode.Relation) (bool, error) {
		asked = append(asked, r.Name)
		if r.Name == "x" {
			return false, down
		}
		return r.Name == "outbox_p1", nil
	}})
	feed := func(name string) (decode.Change, error) {
		r := standardRelation
		r.Name = name
		mustDecode(t, d, decodetest.Relation(r))
		if _, err := d.Decode(standardRow()); err != nil {
			return decode.Change{}, err
		}
		return d.Decode(standardRow())
	}
	for name, isEvent := range map[string]bool{"outbox_p1": true, "archive": false, "outbox": true} {
		if c, err := feed(name); err != nil || (c.Kind == decode.ChangeEvent) != isEvent {
			t.Errorf("a row of %s: kind %d, %v", name, c.Kind, err)
		}
	}
	if slices.Sort(asked); !slices.Equal(asked, []string{"archive", "outbox_p1"}) {
		t.Errorf("asked for %q", asked)
	}
	if _, err := feed("x"); !errors.Is(err, down) {
		t.Errorf("got %v, want %v", err, down)
	}
}

func TestRowsOfTheReplayTableSayWhy(t *testing.T) {
	replay := standardRelation
	replay.Name, replay.Columns = "outbox_replay", []decode.Column{{Name: "event_id", TypeOID: 25}, {Name: "reason", TypeOID: 25}}
	d := begun(t, decode.Config{Table: outbox, Replay: outbox.Replay()})
	mustDecode(t, d, decodetest.Relation(replay))
	e := mustDecode(t, d, decodetest.Insert(replay.OID, []byte("e1"), []byte("repair"))).Event
	if e == nil || e.Republished != "repair" || string(e.Value(decode.FieldEventID)) != "e1" {
		t.Errorf("%+v", e)
	}
}

func TestColumnsThatMustExist(t *testing.T) {
	small := decode.Relation{OID: 16400, Schema: "public", Name: "outbox", Columns: []decode.Column{
		{Name: "event_id", TypeOID: 2950}, {Name: "payload", TypeOID: 3802},
	}}
	required := []decode.Field{decode.FieldEventID, decode.FieldPayload}
	for _, tc := range []struct {
		mapping, missing string
		required         []decode.Field
	}{
		{mapping: "", required: required},
		{mapping: "topic=", required: required},
		{mapping: "topic=subject", missing: "subject", required: required},
		{mapping: "tenant=tenant_id", missing: "tenant_id", required: required},
		{mapping: "", missing: "event_type", required: append(required, decode.FieldEventType)},
		{mapping: "event_id=id", missing: "id"},
		{mapping: "payload=", missing: "payload", required: required},
	} {
		d := begun(t, decode.Config{Table: outbox, Mapping: mapping(tc.mapping), Required: tc.required})
		mustDecode(t, d, decodetest.Relation(small))
		_, err := d.Decode(decodetest.Insert(16400, []byte("1"), []byte("{}")))
		named := err == nil || strings.Contains(err.Error(), tc.missing) && strings.HasPrefix(hintOf(err), "--columns ")
		if (err != nil) != (tc.missing != "") || !named {
			t.Errorf("mapping %q: %v, hint %q", tc.mapping, err, hintOf(err))
		}
	}
}

func TestBrokenMessagesAreErrors(t *testing.T) {
	at := time.Unix(1e9, 0)
	begin, relation := decodetest.Begin(100, at, 7), decodetest.Relation(standardRelation)
	binary := decodetest.Insert(16400, append([][]byte{[]byte("12345678")}, make([][]byte, 11)...)...)
	binary[8] = 'b'
	for name, messages := range map[string][][]byte{
		"empty":                      {{}},
		"row outside a transaction":  {relation, standardRow()},
		"row of an unknown relation": {begin, standardRow()},
		"row with a column missing":  {begin, relation, decodetest.Insert(16400, nil)},
		"binary value":               {begin, relation, binary},
		"begin of a prepared one":    {{'b'}},
		"start of a stream":          {{'S'}},
	} {
		d, last := decode.New(decode.Config{Table: outbox}), len(messages)-1
		for _, m := range messages[:last] {
			mustDecode(t, d, m)
		}
		if c, err := d.Decode(messages[last]); hintOf(err) == "" || c != (decode.Change{}) {
			t.Errorf("%s: %+v, %v", name, c, err)
		}
	}
}

func TestCorruptMessagesNeverPanicNorInflate(t *testing.T) {
	for _, name := range []string{"outbox", "kinds", "partition-leaf"} {
		messages := read(t, name)
		for n, m := range messages {
			try := func(bad []byte, mustFail bool) {
				d := decode.New(recordings[name])
				for _, before := range messages[:n] {
					mustDecode(t, d, before)
				}
				c, err := d.Decode(bad)
				if err == nil && (mustFail || c.Event != nil && c.Event.Size() > 2000+2*len(bad)) {
					t.Fatalf("%s: message %d was taken as %x", name, n, bad)
				}
			}
			read := strings.IndexByte("IBCRY", m[0]) >= 0 // the others are not looked at
			for at := range m {
				try(m[:at:at], read || at == 0)
				for _, v := range []byte{0x00, 0x7F, 0x80, 0xFF} {
					bad := slices.Clone(m)
					bad[at] = v
					try(bad, false)
				}
			}
			try(append(slices.Clone(m), 0), read)
		}
	}
}

func TestEventOwnsItsBytes(t *testing.T) {
	row := standardRow()
	e := mustDecode(t, begun(t, decode.Config{Table: outbox}), row).Event
	before := contents(e, decode.Mapping{})
	clear(row)
	_ = append(e.Value(decode.FieldAggregateType), "XXXX"...) // must not reach the next value
	if after := contents(e, decode.Mapping{}); after != before {
		t.Errorf("the event is now\n%s\nand was\n%s", after, before)
	}
}

func TestDecodeAllocatesTwicePerEvent(t *testing.T) {
	for _, m := range []string{"", "one=topic,two=traceparent"} {
		d, row := begun(t, decode.Config{Table: outbox, Mapping: mapping(m)}), standardRow()
		if allocs := testing.AllocsPerRun(100, func() { sunk, _ = d.Decode(row) }); allocs > 2 {
			t.Errorf("mapping %q: %.0f allocations", m, allocs)
		}
	}
}

func TestByteaIsDecodedByteForByte(t *testing.T) {
	relation := standardRelation
	relation.Columns = []decode.Column{{Name: "payload", TypeOID: 17}}
	d := begun(t, decode.Config{Table: outbox})
	mustDecode(t, d, decodetest.Relation(relation))
	const bad = "error"
	for text, want := range map[string]string{
		`\x`: "", `\x005cff`: "\x00\x5c\xff", "": bad, `\x0`: bad, `\xzz`: bad, `\000abc`: bad,
	} {
		e := mustDecode(t, d, decodetest.Insert(relation.OID, []byte(text))).Event
		got, err := e.AppendBytea([]byte("x"), decode.FieldPayload)
		if (err != nil) != (want == bad) || err == nil && string(got) != "x"+want {
			t.Errorf("%q: %x, %v", text, got, err)
		}
	}
}
