package delivery

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestFullStreamStaysInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const capacity = 10

	for _, batches := range []bool{true, false} {
		t.Run(fmt.Sprintf("fast batches %t", batches), func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.RecreateStream(func(cfg *jetstream.StreamConfig) {
				e2e.RejectAfter(capacity)(cfg)
				cfg.AllowBatchPublish = cfg.AllowBatchPublish && batches
			})
			o.Insert("a", 30)
			o.InsertTx("b", 30)
			want := o.Rows()

			f := o.Start()
			o.WaitStored(capacity)
			f.WaitNotReady()

			// Each round waits for the stream to fill up, then removes a varying number of messages.
			stream := o.OpenStream()
			var got []string
			for len(got) < len(want) {
				remaining := len(want) - len(got)
				o.WaitStored(min(capacity, remaining))

				for range min(len(got)%7+1, remaining) {
					got = append(got, takeMessage(t, stream, uint64(len(got))+1))
				}
			}

			if !slices.Equal(got, want) {
				t.Fatalf("stored %s, want %s", e2e.Summary(got), e2e.Summary(want))
			}
			o.WaitConfirmed()
			f.WaitReady()
		})
	}
}

// takeMessage deletes a message from the stream and returns its message ID.
func takeMessage(t *testing.T, stream jetstream.Stream, sequence uint64) string {
	t.Helper()

	ctx := testenv.Context(t, testenv.Timeout)
	m, err := stream.GetMsg(ctx, sequence)
	if err != nil {
		t.Fatalf("get message %d: %v", sequence, err)
	}
	if err := stream.DeleteMsg(ctx, sequence); err != nil {
		t.Fatalf("delete message %d: %v", sequence, err)
	}

	return m.Header.Get(nats.MsgIdHdr)
}

func TestOnlyTheStreamCanAcknowledgeEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	replies := map[string][]byte{
		"no reply":                nil,
		"plain text":              []byte("ok"),
		"ack from another stream": []byte(`{"stream":"X","seq":7}`),
	}

	for name, reply := range replies {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			f := o.StartStreaming("--ack-timeout", "1s")
			o.Insert("before", 5)
			o.ExpectAll()
			o.WaitConfirmed()

			// Once the stream is deleted, only this subscriber receives the events.
			o.Answer(o.Stream+".>", func(int64) []byte { return reply })
			js := testenv.JetStream(t, o.NATSURL)
			cfg := o.StreamConfig(js)
			testenv.DeleteStream(t, js, o.Stream)

			o.InsertTx("during", 20)
			f.WaitNotReady()
			if n := f.Metric("outbox_cdc_events_published_total"); n != 5 {
				t.Errorf("%v events count as published, want 5", n)
			}

			if _, err := js.CreateStream(testenv.Context(t, testenv.Timeout), cfg); err != nil {
				t.Fatal(err)
			}
			o.ExpectRecover(e2e.Recovered{Queued: 5})
			o.ExpectAll()
			o.WaitConfirmed()
			f.WaitReady()
		})
	}
}

// A stream briefly rejects messages during a leader election. To simulate that, a subject mapping
// diverts the events to a subscriber that replies with the same errors.
func TestTransientRejectionsAreRetried(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const rejection = `{"error":{"code":503,"err_code":%d,"description":"simulated"},"stream":%q,"seq":0}`
	codes := []int{
		10158, // duplicate message ID is in process
		10167, // too many requests
		10008, // no leader
	}

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())
	f := o.StartStreaming("--ack-timeout", "1s")
	o.Insert("before", 5)
	o.ExpectAll()

	routeTo := func(subject string) {
		server.Reload(fmt.Sprintf("mappings = { %q: %q }", o.Stream+".>", subject))
	}
	routeTo("gate.>")
	sub, received := o.Answer("gate.>", func(n int64) []byte {
		return fmt.Appendf(nil, rejection, codes[n%3], o.Stream)
	})

	o.Insert("rejected", 5)
	testenv.Eventually(t, testenv.Timeout, func() error {
		if received.Load() < 6 {
			return errors.New("not every error code has been sent twice")
		}
		return nil
	})

	// From here on there are no responders at all.
	if err := sub.Unsubscribe(); err != nil {
		t.Fatal(err)
	}
	f.WaitNotReady()
	if n := received.Load(); n > 500 {
		t.Errorf("%d messages were sent for 5 events", n)
	}

	routeTo(o.Stream + ".>")
	o.Insert("after", 5)
	o.ExpectAll()
	f.WaitReady()
	f.ExpectQuietLog()
}

func TestDeliveryResumesWhenNATSAccessIsRestored(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const validUser = "{user: fwd, password: right}"
	revokedUsers := map[string]string{
		"password":      "{user: fwd, password: other}",
		"publish":       `{user: fwd, password: right, permissions: {publish: {deny: ["STREAM.>"]}}}`,
		"reply inbox":   `{user: fwd, password: right, permissions: {subscribe: {deny: ["_INBOX.>"]}}}`,
		"JetStream API": `{user: fwd, password: right, permissions: {publish: {deny: ["$JS.API.>"]}}}`,
	}

	hints := map[string]string{
		"password":      "password",
		"publish":       `publish to \w+\.>, which`,
		"reply inbox":   `subscribe to _INBOX\.>`,
		"JetStream API": `publish to \$JS\.API\.STREAM\.INFO\.\w+$`,
	}

	for name, revokedUser := range revokedUsers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t, e2e.NATSUsers(validUser))
			o := e2e.NewOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"))
			o.UpdateStream(e2e.ShortWindow)
			o.ForwarderNATSURL = testenv.WithUser(t, server.URL(), "fwd", "right")
			f := o.StartStreaming("--ack-timeout", "1s")
			o.Insert("before", 5)
			o.ExpectAll()

			server.Reload(e2e.NATSUsers(strings.ReplaceAll(revokedUser, "STREAM", o.Stream)))
			server.Kill()
			server.Start()

			// The running forwarder waits, whereas a new one exits.
			o.Insert("during", 20)
			f.WaitNotReady()
			e2e.ExpectError(t, o.Start("--ack-timeout", "1s").Program, e2e.ExitOperator, ".", hints[name])

			server.Reload(e2e.NATSUsers(validUser))
			o.Insert("after", 5)
			o.ExpectAll()
			f.WaitReady()
			f.ExpectQuietLog()
		})
	}
}

func TestTwoOutboxesInOneStreamDoNotCollide(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	first := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	second := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL), func(o *e2e.Outbox) {
		o.Stream = first.Stream
		o.Definition = []string{"--subject", first.Stream + ".second.{event_type}"}
	})

	// Both outboxes use the event IDs 1 to 100.
	for _, o := range []*e2e.Outbox{first, second} {
		o.StartStreaming()
		o.InsertTx("a", 100)
	}
	first.WaitStored(200)
	first.WaitConfirmed()
	second.WaitConfirmed()

	ids := e2e.QualifiedIDs(first.Stored())
	for _, o := range []*e2e.Outbox{first, second} {
		for i := 1; i <= 100; i++ {
			if id := fmt.Sprintf("%s/%d", o.Slot, i); !slices.Contains(ids, id) {
				t.Errorf("event %s is missing", id)
			}
		}
	}
}

// After a restart, the forwarder must find its last message however many others were stored later.
func TestForeignMessagesDoNotHideStoredEvents(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	js := testenv.JetStream(t, o.NATSURL)

	for _, foreignMessages := range []int{1, 300, 3000} {
		o.StoreUnconfirmed(3, func() { o.Insert(testenv.UniqueName("x"), 3) })

		for range foreignMessages {
			if _, err := js.PublishAsync(o.Stream+".foreign.x", nil); err != nil {
				t.Fatal(err)
			}
		}
		<-js.PublishAsyncComplete()

		f := o.StartStreaming()
		o.Insert(testenv.UniqueName("after"), 1)
		o.WaitConfirmed()
		f.Kill()
	}

	o.ExpectAll()
}

// A consumer forwards a message to another subject of the same stream, and removes only the headers of NATS.
func TestForwardedCopiesDoNotInterruptDelivery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartWithEvents(2)
	walsender := o.WalsenderPID()

	original := o.Stored()[0]
	forwarded := &nats.Msg{Subject: o.Stream + ".retry.order", Data: original.Data, Header: original.Header}
	maps.DeleteFunc(forwarded.Header, func(name string, _ []string) bool { return strings.HasPrefix(name, "Nats-") })

	js := testenv.JetStream(t, o.NATSURL)

	for range 3 {
		o.Insert(testenv.UniqueName("later"), 1)
		o.Succeed("wait")

		if _, err := js.PublishMsg(t.Context(), forwarded); err != nil {
			t.Fatal(err)
		}
	}

	if now := o.WalsenderPID(); now != walsender {
		t.Errorf("the leader has reconnected: walsender %s held the slot, now %s does", walsender, now)
	}

	// The copy is the last message of the stream, and never gets a receipt.
	copySequence := uint64(len(o.Stored()))
	if last := o.WaitVerdict("delivering", e2e.ExitOK).LastEvent; last != nil && last.Sequence == copySequence {
		t.Error("status shows the copy as the last event")
	}
}

func TestNewClusterMustBeAcceptedExplicitly(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, shared := range []bool{false, true} {
		t.Run(fmt.Sprintf("shared %t", shared), func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			js := testenv.JetStream(t, o.NATSURL)
			ctx := testenv.Context(t, testenv.Timeout)

			fromOldCluster := &nats.Msg{
				Subject: o.Stream + ".order.placed",
				Header: nats.Header{
					"Outbox-Source":   {"42/" + o.Slot},
					"Outbox-Event-Id": {"old"},
					"Outbox-Position": {"1:0/AA:0"},
				},
			}
			if _, err := js.PublishMsg(ctx, fromOldCluster); err != nil {
				t.Fatal(err)
			}

			// In a shared stream, the last message may be another publisher's.
			if shared {
				if _, err := js.Publish(ctx, o.Stream+".foreign.x", nil); err != nil {
					t.Fatal(err)
				}
			}

			o.Insert("a", 3)
			o.Start().ExpectFailed("42", "--accept-new-cluster")
			e2e.ExpectError(t, o.Run("check"), e2e.ExitOperator, "42", "--accept-new-cluster")
			o.Run("check", "--accept-new-cluster").WaitExit(e2e.ExitOK, testenv.Timeout)

			f := o.StartStreaming("--accept-new-cluster")
			o.WaitConfirmed()
			f.Kill()

			// The newest messages now come from this cluster, so the flag is no longer needed.
			o.StartStreaming()
			if ids := testenv.MessageIDs(o.Published()); !slices.Equal(ids[1:], o.Rows()) {
				t.Errorf("the stream contains %q", ids)
			}
		})
	}
}
