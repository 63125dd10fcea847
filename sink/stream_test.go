package sink_test

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/test/decodetest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// fixture is a stream on a real nats-server.
type fixture struct {
	t  *testing.T
	js jetstream.JetStream
	*sink.Stream
}

func newFixture(t *testing.T, change func(*jetstream.StreamConfig)) fixture {
	t.Helper()
	url := testenv.NATS(t).URL()
	js := testenv.JetStream(t, url)
	cfg := jetstream.StreamConfig{Name: "S", Subjects: []string{"s.>"}, AllowBatchPublish: true, Duplicates: 100 * time.Millisecond}
	if change != nil {
		change(&cfg)
	}
	if _, err := js.CreateStream(testenv.Context(t, testenv.Deadline), cfg); err != nil {
		t.Fatal(err)
	}
	s, err := open(t, url, "S")
	if err != nil {
		t.Fatal(err)
	}
	return fixture{t, js, s}
}

func open(t *testing.T, url, name string) (*sink.Stream, error) {
	t.Helper()
	s, err := sink.OpenStream(testenv.Context(t, testenv.Deadline), sink.StreamConfig{
		Client: sink.ClientConfig{URL: url}, Name: name, Subject: "s.{event_type}", InFlightMax: 100, AckTimeout: testenv.Deadline,
		Log: slog.New(slog.DiscardHandler), Reconnected: func() {},
	})
	if err == nil {
		t.Cleanup(s.Close)
	}
	return s, err
}

// messages returns messages of events that were committed one after the other.
func messages(t *testing.T, first, n, size int) (list []*sink.Message) {
	t.Helper()
	template, err := sink.ParseTemplate("s.{event_type}", decode.Mapping{})
	if err != nil {
		t.Fatal(err)
	}
	encoder := sink.NewEncoder(sink.EncoderConfig{Template: template, Format: sink.FormatPayload, SystemID: "7", Source: "outbox"})
	d := decode.New(decode.Config{Table: decode.TableName{Schema: "public", Name: "outbox"}})
	relation := decode.Relation{OID: 1, Schema: "public", Name: "outbox", Columns: []decode.Column{{Name: "event_id", TypeOID: 25},
		{Name: "event_type", TypeOID: 25}, {Name: "payload", TypeOID: 25}}}
	for _, wal := range [][]byte{decodetest.Begin(1<<20, time.Now(), 1), decodetest.Relation(relation)} {
		if _, err := d.Decode(wal); err != nil {
			t.Fatal(err)
		}
	}
	for i := range n {
		change, err := d.Decode(decodetest.Insert(1, fmt.Appendf(nil, "e%d", first+i), []byte("placed"), make([]byte, size)))
		if err != nil {
			t.Fatal(err)
		}
		m, why := encoder.Encode(change.Event)
		if why != nil {
			t.Fatal(why)
		}
		list = append(list, m)
	}
	return list
}

func (f fixture) publish(lastSeq uint64, list ...*sink.Message) (sink.Ack, error) {
	return f.Publish(testenv.Context(f.t, testenv.Deadline), list, lastSeq)
}

func (f fixture) foreign() {
	f.t.Helper()
	if _, err := f.js.Publish(testenv.Context(f.t, testenv.Deadline), "s.other", nil); err != nil {
		f.t.Fatal(err)
	}
}

func (f fixture) ids() (ids []string) {
	f.t.Helper()
	for _, m := range testenv.DumpStream(f.t, f.js.Conn().ConnectedUrl(), "S") {
		ids = append(ids, m.Header.Get(sink.HeaderEventID))
	}
	return ids
}

func TestPublishStoresOnlyBehindTheExpectedMessage(t *testing.T) {
	f := newFixture(t, nil)
	if ack, err := f.publish(0, messages(t, 1, 3, 1)...); err != nil || ack != (sink.Ack{Sent: 3, Stored: 3, Sequence: 3, MessageID: "outbox/e3"}) {
		t.Fatalf("got %+v, %v", ack, err)
	}
	f.foreign()
	for _, n := range []int{1, 2} {
		if ack, err := f.publish(3, messages(t, 4, n, 1)...); !errors.Is(err, sink.ErrResync) || ack.Stored != 0 {
			t.Errorf("%d messages behind a foreign one: got %+v, %v", n, ack, err)
		}
	}
	if ack, err := f.publish(sink.AnySequence, messages(t, 4, 2, 1)...); err != nil || ack.Stored != 2 || ack.Sequence != 6 {
		t.Errorf("beside other writers: got %+v, %v", ack, err)
	}
	if got := f.ids(); !slices.Equal(got, []string{"e1", "e2", "e3", "", "e4", "e5"}) {
		t.Errorf("the stream holds %q", got)
	}
}

func TestWithoutBatchesMessagesGoOneByOne(t *testing.T) {
	f := newFixture(t, func(cfg *jetstream.StreamConfig) { cfg.AllowBatchPublish = false })
	if ack, err := f.publish(0, messages(t, 1, 3, 1)...); err != nil || ack.Sent != 1 || ack.Stored != 1 {
		t.Errorf("got %+v, %v", ack, err)
	}
}

func TestMessageThatIsTooLargeIsPoison(t *testing.T) {
	f := newFixture(t, func(cfg *jetstream.StreamConfig) { cfg.MaxMsgSize = 1000 })
	list := append(messages(t, 1, 1, 1), messages(t, 2, 1, 1000)...)
	if ack, err := f.publish(0, list...); err != nil || ack.Sent != 1 {
		t.Errorf("before it: got %+v, %v", ack, err)
	}
	var poison *sink.Poison
	if _, err := f.publish(1, list[1]); !errors.As(err, &poison) || poison.Code != sink.PoisonTooLarge {
		t.Errorf("got %v", err)
	}
}

func TestScanEndsWhereTheLastMessagesAreGone(t *testing.T) {
	f := newFixture(t, nil)
	ctx := testenv.Context(t, testenv.Deadline)
	if _, err := f.publish(0, messages(t, 1, 5, 1)...); err != nil {
		t.Fatal(err)
	}
	s, err := f.js.Stream(ctx, "S")
	if err != nil {
		t.Fatal(err)
	}
	for _, seq := range []uint64{1, 3, 5} {
		if err := s.DeleteMsg(ctx, seq); err != nil {
			t.Fatal(err)
		}
	}
	var got []string
	err = f.Scan(ctx, 1, 5, func(m *sink.Scanned) error { got = append(got, m.EventID); return nil })
	if err != nil || !slices.Equal(got, []string{"e2", "e4"}) {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestStreamThatCannotTakeEventsNeedsAPerson(t *testing.T) {
	url := testenv.NATS(t).URL()
	var why *fault.Error
	if _, err := open(t, url, "MISSING"); !errors.As(err, &why) || why.Class != fault.Operator ||
		!strings.HasPrefix(why.Hint, "outbox-cdc setup #") {
		t.Errorf("missing: got %v", err)
	}
	_, err := testenv.JetStream(t, url).CreateStream(testenv.Context(t, testenv.Deadline),
		jetstream.StreamConfig{Name: "OTHER", Subjects: []string{"other.>"}})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := open(t, url, "OTHER"); !errors.As(err, &why) || why.Class != fault.Operator {
		t.Errorf("other subjects: got %v", err)
	}
}
