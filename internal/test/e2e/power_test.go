package e2e

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestPowerFailuresLoseDuplicateAndReorderNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	failures, err := strconv.Atoi(cmp.Or(os.Getenv("OUTBOX_CDC_POWER_FAILURES"), "3"))
	if err != nil {
		t.Fatal(err)
	}

	t.Run("one server", func(t *testing.T) {
		t.Parallel()

		server := testenv.NATS(t)
		o := newOutbox(t, server.URL())
		o.updateStream(shortWindow)

		o.survivePowerFailures(failures, server)
	})

	t.Run("three replicas", func(t *testing.T) {
		t.Parallel()

		c := newNATSCluster(t, shortWindow)

		c.survivePowerFailures(failures, slices.Collect(maps.Values(c.servers))...)
	})
}

// survivePowerFailures cuts the power to all servers repeatedly, while events are written and consumed.
func (o *outbox) survivePowerFailures(failures int, servers ...*testenv.NATSServer) {
	o.tb.Helper()

	o.startConsumer()
	f := o.startStreaming("--ack-timeout", "2s")
	writers := o.startLoad(2)
	o.waitStored(1)

	random := testenv.Random(o.tb)
	for round := range failures {
		snapshot := testenv.SnapshotStores(o.tb, servers...)

		// Every failure destroys events that the slot has passed and cannot deliver again.
		o.insertTx(fmt.Sprint("lost", round), 1+random.IntN(500))
		o.waitConfirmed()
		writers.waitWritten(random.Int64N(50))

		powerFailure := snapshot.PowerFailure
		if len(servers) == 1 {
			powerFailure = o.randomPowerFailure(snapshot)
		}

		switch round % 3 {
		case 0: // The forwarder survives.
			powerFailure()
		case 1: // It loses power too.
			f.Kill()
			powerFailure()
			f = o.start("--ack-timeout", "2s")
		case 2: // It is killed around the time it restores the stream.
			powerFailure()
			f.waitLog("the stream has lost its newest messages")
			pause(o.tb.Context(), random.Duration(50*time.Millisecond))
			f.Kill()
			f = o.start("--ack-timeout", "2s")
		}

		// The next snapshot may catch the stream before, during or after its restoration.
		if round%3 != 2 {
			f.waitLog("the stream has lost its newest messages")
		}
		pause(o.tb.Context(), random.Duration(300*time.Millisecond))

		// Unless a snapshot sometimes follows a complete restoration, each round has to restore
		// more events than the last, until one exceeds its timeout.
		if round%4 == 3 {
			o.waitConfirmed()
		}
	}

	writers.end()
	o.expectCommitOrder()
	o.expectHandledOnce()
	o.waitVerdict("delivering", 0)
	o.tb.Logf("%d power failures, %d events", failures, len(o.rows()))
}

// randomPowerFailure chooses what a single server loses. A cluster does not elect a leader if all
// replicas have lost messages that their Raft logs consider applied.
func (o *outbox) randomPowerFailure(snapshot *testenv.StoreSnapshot) func() {
	failures := map[string]func(){
		"the whole store":        snapshot.PowerFailure,
		"messages":               func() { snapshot.CutMessages(testenv.NewerIndex) },
		"messages and the index": func() { snapshot.CutMessages(testenv.NoIndex) },
	}

	loss := slices.Sorted(maps.Keys(failures))[testenv.Random(o.tb).IntN(len(failures))]
	o.tb.Logf("the next power failure affects %s", loss)

	return failures[loss]
}

// startConsumer runs a durable inbox consumer, which records each event in the table handled.
func (o *outbox) startConsumer() {
	o.tb.Helper()

	o.run("migrate", "up", "--inbox").WaitExit(0, testenv.Timeout)
	o.exec("CREATE TABLE handled (event_id text NOT NULL)")

	handle := func(ctx context.Context, tx pgx.Tx, event inbox.Event) error {
		_, err := tx.Exec(ctx, "INSERT INTO handled (event_id) VALUES ($1)", event.ID)
		return err
	}

	// Messages in flight during a failure are redelivered after the ack wait.
	o.runInbox(inbox.Config{Name: "billing", AckWait: 3 * time.Second}, handle)
}

func (o *outbox) expectHandledOnce() {
	o.tb.Helper()

	want := slices.Sorted(slices.Values(o.rows()))

	testenv.Eventually(o.tb, 4*testenv.Timeout, func() error {
		got := o.query(`SELECT event_id FROM handled ORDER BY event_id COLLATE "C"`)
		if !slices.Equal(got, want) {
			return fmt.Errorf("the consumer handled %s, want %s", summary(got), summary(want))
		}
		return nil
	})
}
