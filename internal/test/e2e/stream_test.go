package e2e

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// natsUsers is the server's configuration of an administrator and more users.
func natsUsers(more ...string) string {
	return "authorization { users: [ {user: admin, password: admin}, " + strings.Join(more, ", ") + " ] }"
}

func TestFullStreamStaysInOrder(t *testing.T) {
	t.Parallel()
	for _, batches := range []bool{true, false} {
		t.Run(fmt.Sprintf("fast batches %t", batches), func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			o.remakeStream(func(cfg *jetstream.StreamConfig) {
				full(10)(cfg)
				cfg.AllowBatchPublish = cfg.AllowBatchPublish && batches
			})
			o.insert("a", 30)
			o.insertTx("b", 30)
			f := o.start()
			o.waitStored(10)
			f.waitRed()
			js := testenv.JetStream(t, o.natsURL)
			stream, err := js.Stream(testenv.Context(t, testenv.Deadline), o.stream)
			if err != nil {
				t.Fatal(err)
			}
			var got []string
			for want := o.rows(); len(got) < len(want); { // one to seven places get free at once
				o.waitStored(min(10, len(want)-len(got)))
				for range min(len(got)%7+1, len(want)-len(got)) {
					ctx := testenv.Context(t, testenv.Deadline)
					next := uint64(len(got)) + 1
					m, err := stream.GetMsg(ctx, next)
					if err == nil {
						err = stream.DeleteMsg(ctx, next)
					}
					if err != nil {
						t.Fatalf("message %d: %v", next, err)
					}
					got = append(got, m.Header.Get(nats.MsgIdHdr))
				}
			}
			if want := o.rows(); !slices.Equal(got, want) {
				t.Fatalf("stored %s, want %s", summary(got), summary(want))
			}
			o.waitConfirmed()
			f.waitReady()
		})
	}
}

// answer lets somebody else answer on a subject; nil stays silent. It returns how many messages came.
func (o *outbox) answer(subject string, reply func(n int64) []byte) (sub *nats.Subscription, heard *atomic.Int64) {
	o.tb.Helper()
	nc, heard := testenv.ConnectNATS(o.tb, o.natsURL), new(atomic.Int64)
	sub, err := nc.Subscribe(subject, func(m *nats.Msg) {
		if data := reply(heard.Add(1)); data != nil && m.Reply != "" {
			_ = m.Respond(data) // a connection that is gone shows in the test itself
		}
	})
	if err == nil {
		err = nc.Flush()
	}
	if err != nil {
		o.tb.Fatal(err)
	}
	return sub, heard
}

func TestOnlyTheAnswerOfTheStreamCounts(t *testing.T) {
	t.Parallel()
	for _, answer := range []string{"", "ok", `{"stream":"X","seq":7}`} {
		t.Run("answer "+answer, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			f := o.startStreaming("--ack-timeout", "1s", "--recover")
			o.insert("before", 5)
			o.expectAll()
			o.waitConfirmed()
			o.answer(o.stream+".>", func(int64) []byte {
				if answer == "" {
					return nil
				}
				return []byte(answer)
			})
			js := testenv.JetStream(t, o.natsURL)
			cfg := o.streamConfig(js)
			testenv.DeleteStream(t, js, o.stream)
			o.insertTx("during", 20)
			f.waitRed()
			if n := f.metric("outbox_cdc_events_published_total"); n != 5 {
				t.Errorf("%v events count as published, want 5", n)
			}
			if _, err := js.CreateStream(testenv.Context(t, testenv.Deadline), cfg); err != nil {
				t.Fatal(err)
			}
			o.expectAll()
			o.waitConfirmed()
			f.waitReady()
		})
	}
}

// Around a change of leader the stream refuses messages for a while. The server leads the events past
// the stream to the test, which answers so.
func TestRefusalsThatPassAreWaitedOut(t *testing.T) {
	t.Parallel()
	server := testenv.NATS(t)
	o := newOutbox(t, server.URL())
	f := o.startStreaming("--ack-timeout", "1s")
	o.insert("before", 5)
	o.expectAll()
	lead := func(to string) { server.Reload(fmt.Sprintf("mappings = { %q: %q }", o.stream+".>", to)) }
	lead("gate.>")
	codes := []int{10158, 10167, 10008} // id in process, too many requests, no leader
	sub, heard := o.answer("gate.>", func(n int64) []byte {
		return fmt.Appendf(nil, `{"error":{"code":503,"err_code":%d,"description":"played"},"stream":%q,"seq":0}`, codes[n%3], o.stream)
	})
	o.insert("refused", 5)
	testenv.Eventually(t, testenv.Deadline, func() error {
		if heard.Load() < 6 {
			return errors.New("the test has not refused each code yet")
		}
		return nil
	})
	if err := sub.Unsubscribe(); err != nil { // now nobody answers at all
		t.Fatal(err)
	}
	f.waitRed()
	if n := heard.Load(); n > 500 {
		t.Errorf("%d messages were sent for 5 events", n)
	}
	lead(o.stream + ".>")
	o.insert("after", 5)
	o.expectAll()
	f.waitReady()
	f.expectFewLines()
}

func TestLostNATSPasswordOrPermissionIsWaitedOut(t *testing.T) {
	t.Parallel()
	const right = "{user: fwd, password: right}"
	for name, wrong := range map[string]string{
		"password":   "{user: fwd, password: other}",
		"publish":    `{user: fwd, password: right, permissions: {publish: {deny: ["STREAM.>"]}}}`,
		"the inbox":  `{user: fwd, password: right, permissions: {subscribe: {deny: ["_INBOX.>"]}}}`,
		"the stream": `{user: fwd, password: right, permissions: {publish: {deny: ["$JS.API.>"]}}}`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := testenv.NATS(t, natsUsers(right))
			o := newOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"))
			o.updateStream(shortWindow)
			o.forwarderNATSURL = testenv.WithUser(t, server.URL(), "fwd", "right")
			f := o.startStreaming("--ack-timeout", "1s")
			o.insert("before", 5)
			o.expectAll()
			server.Reload(natsUsers(strings.ReplaceAll(wrong, "STREAM", o.stream)))
			server.Kill()
			server.Start()
			o.insert("during", 20)
			f.waitRed()
			expectRefusal(t, o.start("--ack-timeout", "1s").Program, 3, ".", ".")
			server.Reload(natsUsers(right))
			o.insert("after", 5)
			o.expectAll()
			f.waitReady()
			f.expectFewLines()
		})
	}
}

func TestTwoOutboxesInOneStreamDoNotCollide(t *testing.T) {
	t.Parallel()
	numbered := withTable(`CREATE TABLE outbox(event_id bigserial, aggregate_type text, aggregate_id text, aggregate_version bigint, event_type text, payload jsonb)`)
	first := newOutbox(t, testenv.SharedNATS(t), numbered)
	second := newOutbox(t, testenv.SharedNATS(t), numbered)
	second.stream, second.flags = first.stream, []string{"--subject", first.stream + ".second.{event_type}"}
	for _, o := range []*outbox{first, second} {
		o.startStreaming()
		o.insertTx("a", 100) // the ids 1 to 100 in both
	}
	first.waitStored(200)
	for _, o := range []*outbox{first, second} {
		o.waitConfirmed()
	}
	ids := testenv.MessageIDs(first.stored())
	for i := 1; i <= 100; i++ {
		for _, o := range []*outbox{first, second} {
			if id := fmt.Sprintf("%s/%d", o.slot, i); !slices.Contains(ids, id) {
				t.Errorf("event %s is missing", id)
			}
		}
	}
}

// The newest message of ours is looked for behind those of others.
func TestStoredEventsAreFoundBehindForeignOnes(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	foreign := func(n int) {
		t.Helper()
		js := testenv.JetStream(t, o.natsURL)
		for range n {
			if _, err := js.PublishAsync(o.stream+".foreign.x", nil); err != nil {
				t.Fatal(err)
			}
		}
		<-js.PublishAsyncComplete()
	}
	for _, n := range []int{1, 300, 3000} {
		o.storeUnconfirmed(3, func() { o.insert(testenv.UniqueName("x"), 3) })
		foreign(n)
		f := o.startStreaming()
		o.insert(testenv.UniqueName("after"), 1)
		o.waitConfirmed()
		f.Kill()
	}
	o.expectAll()
}

func TestSourceOfAnotherSystemMustBeAdopted(t *testing.T) {
	t.Parallel()
	for _, shared := range []bool{false, true} {
		t.Run(fmt.Sprintf("shared %t", shared), func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			js, ctx := testenv.JetStream(t, o.natsURL), testenv.Context(t, testenv.Deadline)
			msg := &nats.Msg{Subject: o.stream + ".order.placed", Header: nats.Header{
				"Outbox-Source": {"42/" + o.slot}, "Outbox-Event-Id": {"old"}, "Outbox-Position": {"1:0/AA:0"},
			}}
			if _, err := js.PublishMsg(ctx, msg); err != nil {
				t.Fatal(err)
			}
			if shared { // another service has written last
				if _, err := js.Publish(ctx, o.stream+".foreign.x", nil); err != nil {
					t.Fatal(err)
				}
			}
			o.insert("a", 3)
			o.start().expectFailed("42", "--accept-new-cluster")
			f := o.startStreaming("--accept-new-cluster")
			o.waitConfirmed()
			f.Kill()
			o.startStreaming() // its own messages are the newest now
			if ids := testenv.MessageIDs(o.ours()); !slices.Equal(ids[1:], o.rows()) {
				t.Errorf("the stream holds %q", ids)
			}
		})
	}
}
