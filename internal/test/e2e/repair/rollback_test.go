package repair

import (
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// contents returns the stream's messages without the metadata that changes on republishing.
func contents(o *e2e.Outbox) []testenv.Message {
	o.TB.Helper()

	messages := o.Stored()
	for i := range messages {
		messages[i].StoredAt = time.Time{}
		maps.DeleteFunc(messages[i].Header, func(name string, _ []string) bool {
			return strings.HasPrefix(name, "Nats-Expected-")
		})
	}
	return messages
}

// insertOutOfIDOrder commits two events, the one with the higher id first.
func insertOutOfIDOrder(o *e2e.Outbox) {
	o.TB.Helper()

	slow := o.Begin(`
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
		VALUES ('order', 'slow', 'placed', '{"price": 1.50, "city": "Köln"}', '{"Tenant": "a"}')`)
	o.Insert("fast", 1)

	if err := slow.Commit(o.TB.Context()); err != nil {
		o.TB.Fatal(err)
	}
}

func TestRolledBackStreamIsRestoredExactly(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, c := range map[string]struct {
		stopped, slotLost bool
		newEvents         int
	}{
		"idle forwarder":    {},
		"busy forwarder":    {newEvents: 20},
		"stopped forwarder": {newEvents: 20, stopped: true},
		"slot lost too":     {newEvents: 20, stopped: true, slotLost: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t)
			o := e2e.NewOutbox(t, server.URL())
			f := o.StartStreaming()
			o.Insert("kept", 5)
			o.ExpectAll()
			snapshot := testenv.SnapshotStores(t, server)

			o.InsertTx("lost", 7)
			insertOutOfIDOrder(o)
			o.Run("replay", "--event-id", o.Rows()[0]).WaitExit(0, testenv.Timeout)
			o.DeliverAll()
			want := contents(o)

			if c.stopped {
				f.Stop()
			}
			if c.slotLost {
				o.DropSlot()
			}
			snapshot.PowerFailure()
			o.Insert("new", c.newEvents)
			if c.stopped {
				f = o.Start()
			}

			f.WaitLog("the stream has lost its newest messages")
			f.WaitMetric("outbox_cdc_events_restored_total", 10)
			o.DeliverAll()
			o.WaitMessageCount(len(want) + c.newEvents)

			got := contents(o)
			for i := range want {
				if !reflect.DeepEqual(got[i], want[i]) {
					t.Fatalf("message %d is %v %s, want %v %s",
						want[i].Sequence, got[i].Header, got[i].Data, want[i].Header, want[i].Data)
				}
			}
			o.ExpectIncreasingPositions(got)
			o.Run("verify").WaitExit(0, testenv.Timeout)
			o.WaitVerdict("delivering", 0)
		})
	}
}

// newRolledBackOutbox returns an outbox without a forwarder. Its stream has lost the last five of
// ten delivered events.
func newRolledBackOutbox(t *testing.T) *e2e.Outbox {
	t.Helper()

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())

	o.DeliverAndStop("kept", 5)
	snapshot := testenv.SnapshotStores(t, server)
	o.DeliverAndStop("lost", 5)
	snapshot.PowerFailure()

	return o
}

func TestPruneKeepsWhatARollbackDestroyed(t *testing.T) {
	t.Parallel()

	o := newRolledBackOutbox(t)
	rows := o.Rows()

	o.WaitVerdict("stream-rolled-back", 1)
	o.ExpectPrune(e2e.Pruned{Deleted: 5, Kept: 5})

	o.StartStreaming()
	o.ExpectStored(rows...)
}

func TestDeletedRowsAreCountedAsLost(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newRolledBackOutbox(t)
	o.Exec("DELETE FROM outbox WHERE id IN (7, 10)")

	f := o.Start()
	f.WaitLog("events lost")
	f.WaitMetric("outbox_cdc_events_lost_total", 2)
	f.WaitMetric("outbox_cdc_events_restored_total", 3)
	o.DeliverAllButLost()
	f.Stop()
	e2e.ExpectNoOutput(t, f.Program, e2e.NoLossClaims)

	// The loss is reported once, not after every restart.
	f = o.DeliverAndStop("new", 3)
	e2e.ExpectNoOutput(t, f.Program, e2e.RepairMessages)
	o.ExpectAll()
}

func TestRecreatedStreamWaitsForADecision(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, c := range map[string]struct {
		decide    func(*e2e.Outbox, *e2e.Forwarder)
		abandoned int
		firstSeq  uint64
	}{
		"recover": {decide: func(o *e2e.Outbox, _ *e2e.Forwarder) {
			o.ExpectRecover(e2e.Recovered{Queued: 5})
		}},
		"recover with a higher first_seq": {firstSeq: 1000, decide: func(o *e2e.Outbox, _ *e2e.Forwarder) {
			o.ExpectRecover(e2e.Recovered{Queued: 5})
		}},
		"accept": {abandoned: 5, decide: func(o *e2e.Outbox, _ *e2e.Forwarder) {
			o.ExpectAccept("missing", 5)
		}},
		"recover after a restart": {decide: func(o *e2e.Outbox, f *e2e.Forwarder) {
			f.Kill()
			o.Start().ExpectFailed("recreated", "outbox-cdc recover")
			o.ExpectStored()

			o.ExpectRecover(e2e.Recovered{Queued: 5})
			o.Start()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			f := o.StartStreaming()
			o.Insert("old", 5)
			o.DeliverAll()

			o.RecreateStream(func(cfg *jetstream.StreamConfig) {
				e2e.ShortWindow(cfg)
				cfg.FirstSeq = c.firstSeq
			})
			o.Insert("new", 3)
			f.WaitFailed()
			o.WaitVerdict("stream-recreated", 3)
			o.ExpectPrune(e2e.Pruned{Kept: 5})
			o.ExpectStored()

			c.decide(o, f)
			o.WaitConfirmed()
			o.ExpectStored(o.Rows()[c.abandoned:]...)
			o.WaitVerdict("delivering", 0)
			o.ExpectPrune(e2e.Pruned{Deleted: 8})
		})
	}
}

func TestDeletedMessagesAreNeverRepublishedAutomatically(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	o.DeliverAndStop("old", 5)

	// Deleting the newest message must not be mistaken for a rollback.
	for _, sequence := range []uint64{3, 5} {
		if err := o.OpenStream().DeleteMsg(t.Context(), sequence); err != nil {
			t.Fatal(err)
		}
	}

	f := o.StartStreaming()
	o.Insert("new", 2)
	o.DeliverAll()
	rows := o.Rows()

	if got := e2e.DocumentOf[e2e.Verification](o, e2e.ExitOperator, "verify"); len(got.Missing) != 2 {
		t.Errorf("verify: %+v, want 2 missing events", got)
	}
	o.ExpectPrune(e2e.Pruned{Deleted: 5, Kept: 2})

	o.ExpectStored(slices.Concat(rows[:2], rows[3:4], rows[5:])...)
	e2e.ExpectNoOutput(t, f.Program, e2e.RepairMessages)
}

func TestPurgedMessagesAreNeverRepublished(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	o.DeliverAndStop("purged", 5)
	o.Purge()

	o.DropSlot()
	o.Insert("skipped", 3)
	o.StartStreaming()
	o.DeliverAll()

	o.ExpectStored(o.Rows()[5:]...)
	o.ExpectPrune(e2e.Pruned{Deleted: 8})
}

func TestWorkqueueAndInterestStreamsAreRecovered(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, retention := range []jetstream.RetentionPolicy{jetstream.WorkQueuePolicy, jetstream.InterestPolicy} {
		t.Run(retention.String(), func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t)
			o := e2e.NewOutbox(t, server.URL())
			o.RecreateStream(func(cfg *jetstream.StreamConfig) {
				e2e.ShortWindow(cfg)
				cfg.Retention = retention
			})
			_, err := o.OpenStream().CreateConsumer(t.Context(), jetstream.ConsumerConfig{Durable: "worker", AckWait: time.Hour})
			if err != nil {
				t.Fatal(err)
			}

			// The oldest message stays in the stream, while the newest ones are removed.
			o.DeliverAndStop("first", 4)
			for _, message := range o.ExpectFetched("worker", o.Rows())[1:] {
				if err := message.DoubleAck(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			o.WaitMessageCount(1)
			server.Stop() // This flushes the consumer's state.
			server.Start()

			snapshot := testenv.SnapshotStores(t, server)
			o.DeliverAndStop("rolled back", 3)
			snapshot.PowerFailure()
			o.DeliverAndStop("after the rollback", 3)

			o.DropSlot()
			o.Insert("skipped", 2)
			o.ExpectRecover(e2e.Recovered{Queued: 2})
			o.DeliverAndStop("last", 1)

			o.ExpectFetched("worker", o.Rows()[4:])
			o.ExpectPrune(e2e.Pruned{Deleted: 13})
		})
	}
}
