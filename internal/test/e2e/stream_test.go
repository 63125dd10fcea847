package e2e

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestFullStreamStaysInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const capacity = 10

	for _, batches := range []bool{true, false} {
		t.Run(fmt.Sprintf("fast batches %t", batches), func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			o.recreateStream(func(cfg *jetstream.StreamConfig) {
				rejectAfter(capacity)(cfg)
				cfg.AllowBatchPublish = cfg.AllowBatchPublish && batches
			})
			o.insert("a", 30)
			o.insertTx("b", 30)
			want := o.rows()

			f := o.start()
			o.waitStored(capacity)
			f.waitNotReady()

			// Each round waits for the stream to fill up, then removes a varying number of messages.
			stream := o.openStream()
			var got []string
			for len(got) < len(want) {
				remaining := len(want) - len(got)
				o.waitStored(min(capacity, remaining))

				for range min(len(got)%7+1, remaining) {
					got = append(got, takeMessage(t, stream, uint64(len(got))+1))
				}
			}

			if !slices.Equal(got, want) {
				t.Fatalf("stored %s, want %s", summary(got), summary(want))
			}
			o.waitConfirmed()
			f.waitReady()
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

			o := newOutbox(t, testenv.SharedNATS(t))
			f := o.startStreaming("--ack-timeout", "1s")
			o.insert("before", 5)
			o.expectAll()
			o.waitConfirmed()

			// Once the stream is deleted, only this subscriber receives the events.
			o.answer(o.stream+".>", func(int64) []byte { return reply })
			js := testenv.JetStream(t, o.natsURL)
			cfg := o.streamConfig(js)
			testenv.DeleteStream(t, js, o.stream)

			o.insertTx("during", 20)
			f.waitNotReady()
			if n := f.metric("outbox_cdc_events_published_total"); n != 5 {
				t.Errorf("%v events count as published, want 5", n)
			}

			if _, err := js.CreateStream(testenv.Context(t, testenv.Timeout), cfg); err != nil {
				t.Fatal(err)
			}
			o.expectRecover(recovered{Queued: 5})
			o.expectAll()
			o.waitConfirmed()
			f.waitReady()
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
	o := newOutbox(t, server.URL())
	f := o.startStreaming("--ack-timeout", "1s")
	o.insert("before", 5)
	o.expectAll()

	routeTo := func(subject string) {
		server.Reload(fmt.Sprintf("mappings = { %q: %q }", o.stream+".>", subject))
	}
	routeTo("gate.>")
	sub, received := o.answer("gate.>", func(n int64) []byte {
		return fmt.Appendf(nil, rejection, codes[n%3], o.stream)
	})

	o.insert("rejected", 5)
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
	f.waitNotReady()
	if n := received.Load(); n > 500 {
		t.Errorf("%d messages were sent for 5 events", n)
	}

	routeTo(o.stream + ".>")
	o.insert("after", 5)
	o.expectAll()
	f.waitReady()
	f.expectQuietLog()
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

			server := testenv.NATS(t, natsUsers(validUser))
			o := newOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"))
			o.updateStream(shortWindow)
			o.forwarderNATSURL = testenv.WithUser(t, server.URL(), "fwd", "right")
			f := o.startStreaming("--ack-timeout", "1s")
			o.insert("before", 5)
			o.expectAll()

			server.Reload(natsUsers(strings.ReplaceAll(revokedUser, "STREAM", o.stream)))
			server.Kill()
			server.Start()

			// The running forwarder waits, whereas a new one exits.
			o.insert("during", 20)
			f.waitNotReady()
			expectError(t, o.start("--ack-timeout", "1s").Program, exitOperator, ".", hints[name])

			server.Reload(natsUsers(validUser))
			o.insert("after", 5)
			o.expectAll()
			f.waitReady()
			f.expectQuietLog()
		})
	}
}

func TestTwoOutboxesInOneStreamDoNotCollide(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	first := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	second := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL), func(o *outbox) {
		o.stream = first.stream
		o.definition = []string{"--subject", first.stream + ".second.{event_type}"}
	})

	// Both outboxes use the event IDs 1 to 100.
	for _, o := range []*outbox{first, second} {
		o.startStreaming()
		o.insertTx("a", 100)
	}
	first.waitStored(200)
	first.waitConfirmed()
	second.waitConfirmed()

	ids := qualifiedIDs(first.stored())
	for _, o := range []*outbox{first, second} {
		for i := 1; i <= 100; i++ {
			if id := fmt.Sprintf("%s/%d", o.slot, i); !slices.Contains(ids, id) {
				t.Errorf("event %s is missing", id)
			}
		}
	}
}

// After a restart, the forwarder must find its last message however many others were stored later.
func TestForeignMessagesDoNotHideStoredEvents(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	js := testenv.JetStream(t, o.natsURL)

	for _, foreignMessages := range []int{1, 300, 3000} {
		o.storeUnconfirmed(3, func() { o.insert(testenv.UniqueName("x"), 3) })

		for range foreignMessages {
			if _, err := js.PublishAsync(o.stream+".foreign.x", nil); err != nil {
				t.Fatal(err)
			}
		}
		<-js.PublishAsyncComplete()

		f := o.startStreaming()
		o.insert(testenv.UniqueName("after"), 1)
		o.waitConfirmed()
		f.Kill()
	}

	o.expectAll()
}

// A consumer forwards a message to another subject of the same stream, and removes only the headers of NATS.
func TestForwardedCopiesDoNotInterruptDelivery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startWithEvents(2)
	walsender := o.walsenderPID()

	original := o.stored()[0]
	forwarded := &nats.Msg{Subject: o.stream + ".retry.order", Data: original.Data, Header: original.Header}
	maps.DeleteFunc(forwarded.Header, func(name string, _ []string) bool { return strings.HasPrefix(name, "Nats-") })

	js := testenv.JetStream(t, o.natsURL)

	for range 3 {
		o.insert(testenv.UniqueName("later"), 1)
		o.succeed("wait")

		if _, err := js.PublishMsg(t.Context(), forwarded); err != nil {
			t.Fatal(err)
		}
	}

	if now := o.walsenderPID(); now != walsender {
		t.Errorf("the leader has reconnected: walsender %s held the slot, now %s does", walsender, now)
	}

	// The copy is the last message of the stream, and never gets a receipt.
	copySequence := uint64(len(o.stored()))
	if last := o.waitVerdict("delivering", exitOK).LastEvent; last != nil && last.Sequence == copySequence {
		t.Error("status shows the copy as the last event")
	}
}

func TestNewClusterMustBeAcceptedExplicitly(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, shared := range []bool{false, true} {
		t.Run(fmt.Sprintf("shared %t", shared), func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			js := testenv.JetStream(t, o.natsURL)
			ctx := testenv.Context(t, testenv.Timeout)

			fromOldCluster := &nats.Msg{
				Subject: o.stream + ".order.placed",
				Header: nats.Header{
					"Outbox-Source":   {"42/" + o.slot},
					"Outbox-Event-Id": {"old"},
					"Outbox-Position": {"1:0/AA:0"},
				},
			}
			if _, err := js.PublishMsg(ctx, fromOldCluster); err != nil {
				t.Fatal(err)
			}

			// In a shared stream, the last message may be another publisher's.
			if shared {
				if _, err := js.Publish(ctx, o.stream+".foreign.x", nil); err != nil {
					t.Fatal(err)
				}
			}

			o.insert("a", 3)
			o.start().expectFailed("42", "--accept-new-cluster")
			expectError(t, o.run("check"), exitOperator, "42", "--accept-new-cluster")
			o.run("check", "--accept-new-cluster").WaitExit(exitOK, testenv.Timeout)

			f := o.startStreaming("--accept-new-cluster")
			o.waitConfirmed()
			f.Kill()

			// The newest messages now come from this cluster, so the flag is no longer needed.
			o.startStreaming()
			if ids := testenv.MessageIDs(o.published()); !slices.Equal(ids[1:], o.rows()) {
				t.Errorf("the stream contains %q", ids)
			}
		})
	}
}
