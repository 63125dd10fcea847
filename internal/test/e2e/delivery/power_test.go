package delivery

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
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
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
		o := e2e.NewOutbox(t, server.URL())
		o.UpdateStream(e2e.ShortWindow)

		survivePowerFailures(o, failures, server)
	})

	t.Run("three replicas", func(t *testing.T) {
		t.Parallel()

		c := e2e.NewNATSCluster(t, e2e.ShortWindow)

		survivePowerFailures(c.Outbox, failures, slices.Collect(maps.Values(c.Servers))...)
	})
}

// survivePowerFailures cuts the power to all servers repeatedly, while events are written and consumed.
func survivePowerFailures(o *e2e.Outbox, failures int, servers ...*testenv.NATSServer) {
	o.TB.Helper()

	startConsumer(o)
	f := o.StartStreaming("--ack-timeout", "2s")
	writers := o.StartLoad(2)
	o.WaitStored(1)

	random := testenv.Random(o.TB)
	for round := range failures {
		snapshot := testenv.SnapshotStores(o.TB, servers...)

		// Every failure destroys events that the slot has passed and cannot deliver again.
		o.InsertTx(fmt.Sprint("lost", round), 1+random.IntN(500))
		o.WaitConfirmed()
		writers.WaitWritten(random.Int64N(50))

		powerFailure := snapshot.PowerFailure
		if len(servers) == 1 {
			powerFailure = randomPowerFailure(o, snapshot)
		}

		switch round % 3 {
		case 0: // The forwarder survives.
			powerFailure()
		case 1: // It loses power too.
			f.Kill()
			powerFailure()
			f = o.Start("--ack-timeout", "2s")
		case 2: // It is killed around the time it restores the stream.
			powerFailure()
			f.WaitLog("the stream has lost its newest messages")
			e2e.Pause(o.TB.Context(), random.Duration(50*time.Millisecond))
			f.Kill()
			f = o.Start("--ack-timeout", "2s")
		}

		// The next snapshot may catch the stream before, during or after its restoration.
		if round%3 != 2 {
			f.WaitLog("the stream has lost its newest messages")
		}
		e2e.Pause(o.TB.Context(), random.Duration(300*time.Millisecond))

		// Unless a snapshot sometimes follows a complete restoration, each round has to restore
		// more events than the last, until one exceeds its timeout.
		if round%4 == 3 {
			o.WaitConfirmed()
		}
	}

	writers.End()
	o.ExpectCommitOrder()
	expectHandledOnce(o)
	o.WaitVerdict("delivering", 0)
	o.TB.Logf("%d power failures, %d events", failures, len(o.Rows()))
}

// randomPowerFailure chooses what a single server loses. A cluster does not elect a leader if all
// replicas have lost messages that their Raft logs consider applied.
func randomPowerFailure(o *e2e.Outbox, snapshot *testenv.StoreSnapshot) func() {
	failures := map[string]func(){
		"the whole store":        snapshot.PowerFailure,
		"messages":               func() { snapshot.CutMessages(testenv.NewerIndex) },
		"messages and the index": func() { snapshot.CutMessages(testenv.NoIndex) },
	}

	loss := slices.Sorted(maps.Keys(failures))[testenv.Random(o.TB).IntN(len(failures))]
	o.TB.Logf("the next power failure affects %s", loss)

	return failures[loss]
}

// startConsumer runs a durable inbox consumer, which records each event in the table handled.
func startConsumer(o *e2e.Outbox) {
	o.TB.Helper()

	o.Run("migrate", "up", "--inbox").WaitExit(0, testenv.Timeout)
	o.Exec("CREATE TABLE handled (event_id text NOT NULL)")

	handle := func(ctx context.Context, tx pgx.Tx, event inbox.Event) error {
		_, err := tx.Exec(ctx, "INSERT INTO handled (event_id) VALUES ($1)", event.ID)
		return err
	}

	// Messages in flight during a failure are redelivered after the ack wait.
	o.RunInbox(inbox.Config{Name: "billing", AckWait: 3 * time.Second}, handle)
}

func expectHandledOnce(o *e2e.Outbox) {
	o.TB.Helper()

	want := slices.Sorted(slices.Values(o.Rows()))

	testenv.Eventually(o.TB, 4*testenv.Timeout, func() error {
		got := o.Query(`SELECT event_id FROM handled ORDER BY event_id COLLATE "C"`)
		if !slices.Equal(got, want) {
			return fmt.Errorf("the consumer handled %s, want %s", e2e.Summary(got), e2e.Summary(want))
		}
		return nil
	})
}
