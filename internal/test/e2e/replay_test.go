package e2e

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// documentOf runs a command with --json, which must end with that code, and returns its document. IDs come last.
func documentOf[T any](o *outbox, code int, args ...string) (document T) {
	o.tb.Helper()
	if !slices.Contains(args, "--json") {
		args = append(args, "--json")
	}
	p := o.run(args...)
	p.WaitExit(code, 4*testenv.Deadline)
	if err := json.Unmarshal([]byte(p.Stdout()), &document); err != nil {
		o.tb.Fatalf("%v: %v in %q", args, err, p.Stdout())
	}
	return document
}

// deliverAll waits until everything committed so far is delivered.
func (o *outbox) deliverAll() {
	o.tb.Helper()
	o.run("wait").WaitExit(0, 4*testenv.Deadline)
}

// republished returns the event ids of messages that came through the replay table.
func (o *outbox) republished(reason string) (ids []string) {
	o.tb.Helper()
	for _, m := range o.stored() {
		if m.Header.Get("Outbox-Republished") == reason {
			ids = append(ids, m.Header.Get("Outbox-Event-Id"))
		}
	}
	return ids
}

type replayed struct{ Selected, Queued int }

func TestReplaySendsTheChosenEventsAgainInOrder(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()
	o.insert("a", 3)
	o.insertTx("b", 3)
	o.exec("UPDATE outbox SET occurred_at = '2020-01-01' WHERE aggregate_id = 'b' AND aggregate_version < 3")
	o.deliverAll()
	rows := o.rows()
	var want []string
	for _, tc := range []struct {
		args []string
		ids  []string
	}{
		{[]string{"--event-id", rows[4], "--event-id", rows[1]}, []string{rows[1], rows[4]}},
		{[]string{"--aggregate", "order/a"}, rows[:3]},
		{[]string{"--since", "2019-12-31", "--until", "2020-01-02"}, rows[3:5]},
	} {
		if got := documentOf[replayed](o, 0, append([]string{"replay", "--dry-run"}, tc.args...)...); got != (replayed{len(tc.ids), 0}) {
			t.Errorf("%v, dry run: %+v", tc.args, got)
		}
		if got := documentOf[replayed](o, 0, append([]string{"replay"}, tc.args...)...); got != (replayed{len(tc.ids), len(tc.ids)}) {
			t.Errorf("%v: %+v", tc.args, got)
		}
		want = append(want, tc.ids...)
	}
	o.deliverAll()
	if got := o.republished("replay"); !slices.Equal(got, want) {
		t.Errorf("sent again: %s, want %s", summary(got), summary(want))
	}
	o.run("replay", "--event-id", "00000000-0000-4000-8000-000000000000").WaitExit(3, testenv.Deadline)
	o.run("replay", "--since", "1h", "--aggregate", "order/a").WaitExit(2, testenv.Deadline)
}

type deadLetters struct {
	DeadLetters []struct {
		ID         int
		EventID    string `json:"event_id"`
		ReasonCode string `json:"reason_code"`
	} `json:"dead_letters"`
	Open int
}

func TestDeadLettersAreListedRetriedAndDiscarded(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	p := o.startStreaming()
	const topic = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, topic, payload) VALUES ('order', '1', 'placed', '%s', '{\"n\": 1}')"
	elsewhere := o.stream + "_elsewhere"
	o.exec(strings.ReplaceAll(topic, "%s", elsewhere), strings.ReplaceAll(topic, "%s", "$SYS.x"))
	o.insert("a", 1)
	o.deliverAll()
	rows := o.rows()
	list := documentOf[deadLetters](o, 0, "dead-letter", "list")
	if list.Open != 2 || len(list.DeadLetters) != 2 || list.DeadLetters[0].EventID != rows[0] || list.DeadLetters[1].EventID != rows[1] ||
		list.DeadLetters[0].ReasonCode == "" {
		t.Fatalf("got %+v, want %v", list, rows[:2])
	}
	shown := documentOf[map[string]any](o, 0, "dead-letter", "show", "--json", rows[0])
	if shown["payload"] != `{"n": 1}` || shown["subject"] != elsewhere || shown["attempts"] != 1.0 {
		t.Errorf("got %v", shown)
	}

	// As it is it fails again.
	if got := documentOf[map[string]int](o, 0, "dead-letter", "retry", "--json", rows[0]); got["queued"] != 1 {
		t.Errorf("retry: %v", got)
	}
	o.deliverAll()
	if got := documentOf[map[string]any](o, 0, "dead-letter", "show", "--json", rows[0]); got["attempts"] != 2.0 ||
		got["resolved_at"] != nil {
		t.Errorf("got %v", got)
	}
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = append(cfg.Subjects, elsewhere) })
	p.Kill()
	o.startStreaming()                                                           // it knows the new subjects
	o.run("dead-letter", "retry", rows[0], "4711").WaitExit(3, testenv.Deadline) // all or nothing
	o.run("dead-letter", "retry", rows[0]).WaitExit(0, testenv.Deadline)
	o.deliverAll()
	if got := o.republished("retry"); !slices.Equal(got, rows[:1]) {
		t.Errorf("sent again: %v", got)
	}

	o.run("dead-letter", "discard", "--all").WaitExit(2, testenv.Deadline)
	if got := documentOf[map[string]int](o, 0, "dead-letter", "discard", "--all", "--yes"); got["discarded"] != 1 {
		t.Errorf("discard: %v", got)
	}
	if list := documentOf[deadLetters](o, 0, "dead-letter", "list"); list.Open != 0 {
		t.Errorf("still open: %+v", list)
	}
	o.run("dead-letter", "discard", rows[1], "--yes").WaitExit(3, testenv.Deadline)
}

type verification struct {
	Checked  int
	InStream int `json:"in_stream"`
	Missing  []struct {
		EventID string `json:"event_id"`
	}
	Duplicates []struct{ Sequences []uint64 }
	Inversions []struct{ Sequences []uint64 } `json:"order_inversions"`
	Unknown    int                            `json:"unknown_count"`
	OK         bool
}

func TestVerifyFindsMissingDoubledAndLateEvents(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()
	o.insert("a", 5)
	o.deliverAll()
	if v := documentOf[verification](o, 0, "verify"); v.Checked != 5 || v.InStream != 5 || !v.OK {
		t.Fatalf("got %+v", v)
	}
	js, rows := testenv.JetStream(t, o.natsURL), o.rows()
	messages := o.stored()
	stream, err := js.Stream(t.Context(), o.stream)
	if err != nil {
		t.Fatal(err)
	}
	if err := stream.DeleteMsg(t.Context(), messages[1].Sequence); err != nil {
		t.Fatal(err)
	}
	v := documentOf[verification](o, 3, "verify")
	if v.OK || v.InStream != 4 || len(v.Missing) != 1 || v.Missing[0].EventID != rows[1] || len(v.Duplicates)+len(v.Inversions) != 0 {
		t.Errorf("missing: %+v", v)
	}
	if v := documentOf[verification](o, 0, "verify", "--repair"); len(v.Missing) != 1 || !v.OK {
		t.Errorf("repair: %+v", v)
	}
	o.deliverAll()
	if got := o.republished("repair"); !slices.Equal(got, rows[1:2]) {
		t.Errorf("repaired: %v", got)
	}
	documentOf[verification](o, 0, "verify")

	copied := &nats.Msg{Subject: messages[3].Subject, Data: messages[3].Data, Header: messages[3].Header}
	copied.Header.Del("Nats-Msg-Id")
	for name := range copied.Header {
		if strings.HasPrefix(name, "Nats-") {
			copied.Header.Del(name)
		}
	}
	if _, err := js.PublishMsg(t.Context(), copied); err != nil {
		t.Fatal(err)
	}
	if v := documentOf[verification](o, 3, "verify"); len(v.Missing) != 0 || len(v.Duplicates) != 1 ||
		!slices.Equal(v.Duplicates[0].Sequences, []uint64{4, 7}) ||
		len(v.Inversions) != 1 || !slices.Equal(v.Inversions[0].Sequences, []uint64{6, 7}) {
		t.Errorf("doubled and late: %+v", v)
	}
}

// The slot sends the blanks that fill a char(n).
func TestVerifyComparesIDsOfFixedLength(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t), withTable(
		"CREATE DOMAIN kind AS char(9)",
		"CREATE TABLE outbox (id bigserial, event_id char(40) PRIMARY KEY, aggregate_type kind, event_type text, payload jsonb, reason text)"))
	o.startStreaming()
	o.exec("INSERT INTO outbox (event_id, aggregate_type, event_type) SELECT gen_random_uuid()::text, 'order', 'placed' FROM generate_series(1, 3)")
	o.deliverAll()
	if v := documentOf[verification](o, 0, "verify"); v.InStream != 3 || v.Unknown != 0 {
		t.Errorf("got %+v", v)
	}
	if m := o.stored()[0]; m.Subject != o.stream+".order.placed" || m.Header.Get("Outbox-Event-Id") != o.rows()[0] {
		t.Errorf("values are padded: %s %v", m.Subject, m.Header)
	}
	o.run("replay", "--event-id", o.rows()[0]).WaitExit(0, testenv.Deadline)
}

func TestWaitWithoutAForwarderEndsWithOne(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("a", 1)
	o.run("wait", "--timeout", "100ms").WaitExit(1, testenv.Deadline)
}

func TestHiddenRowsAreAnErrorNeverSilence(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	role := testenv.UniqueName("forwarder")
	o.exec("CREATE ROLE "+role+" LOGIN REPLICATION PASSWORD 'x'", "GRANT ALL ON ALL TABLES IN SCHEMA public TO "+role,
		"ALTER TABLE outbox ENABLE ROW LEVEL SECURITY")
	t.Cleanup(func() { // the context of the test has ended by then
		for _, sql := range []string{"DROP OWNED BY " + role, "DROP ROLE " + role} {
			if _, err := testenv.TryQuery(context.Background(), o.databaseURL, sql); err != nil {
				t.Error(err)
			}
		}
	})
	o.insert("a", 1)
	o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, role, "x")
	for _, args := range [][]string{{"replay", "--since", "1h"}, {"verify"}, {"recover"}} {
		p := o.run(args...)
		p.WaitExit(3, testenv.Deadline)
		if !strings.Contains(p.Stderr(), "row-level security") {
			t.Errorf("%v: %s", args, p.Stderr())
		}
	}
}
