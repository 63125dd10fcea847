package timing

import (
	"fmt"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// failOverFrozen freezes the primary, promotes the standby, and commits an event there. The event has to
// arrive within the limit.
func failOverFrozen(p *e2e.Pair, limit time.Duration) {
	p.TB.Helper()

	p.WaitReplayed()
	p.Primary.Freeze(p.TB)
	frozenAt := time.Now()

	p.Promote()

	// The test itself must not wait for the former primary.
	database := testenv.DatabaseName(p.TB, p.DatabaseURL)
	p.DatabaseURL = p.Primary.URL(database)

	id := p.InsertEvent("afterwards", "{}")

	stream, err := testenv.JetStream(p.TB, p.NATSURL).Stream(p.TB.Context(), p.Stream)
	if err != nil {
		p.TB.Fatal(err)
	}

	testenv.Eventually(p.TB, limit-time.Since(frozenAt), func() error {
		last, err := stream.GetLastMsgForSubject(p.TB.Context(), p.Stream+".>")
		if err == nil && last.Header.Get(wire.HeaderEventID) != id {
			err = fmt.Errorf("event %s is not the last in the stream", id)
		}

		return err
	})

	p.TB.Logf("the event has arrived after %.1f s", time.Since(frozenAt).Seconds())
}

// The limit leaves little room for other tests that compete for the processors, so this test is not parallel.
func TestDeliveryResumesSoonAfterAFrozenPrimary(t *testing.T) {
	testenv.Slow(t)

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	p.StartStreaming()
	p.Insert("before", 5)
	p.WaitDelivered()

	failOverFrozen(p, 25*time.Second)
	p.ExpectAll()
}

// The limit includes the rest of the replay, so this test is not parallel either.
func TestReplayOutlastsAFrozenPrimary(t *testing.T) {
	testenv.Slow(t)

	const (
		rows = 20_000

		// The lock stops the leader in the middle of a read.
		isReadingSQL = "SELECT EXISTS (SELECT FROM pg_locks WHERE relation = 'outbox'::regclass AND NOT granted)::text"
	)

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	p.InsertTx("before", rows)

	f := p.StartStreaming()
	p.DeliverAll()
	p.WaitStandby()
	f.Stop()

	// A missing slot on the new primary would end the session for that reason.
	if p.Primary.Major() < 17 {
		p.CopySlot()
	}

	p.Succeed("replay", "--since", "1h", "--yes")
	p.StartStreaming("--rate", "2000")
	p.WaitStored(rows + 1)

	p.Begin("LOCK outbox")
	p.ExpectValue("true", isReadingSQL)

	// A pending receipt would fail on the new primary, and end the session for that reason.
	js := testenv.JetStream(t, p.NATSURL)
	testenv.Eventually(t, testenv.Timeout, func() error {
		recorded := p.Value("SELECT max(last_seq)::text FROM outbox_cdc.outbox_receipt")

		state, err := p.State(js)
		if err == nil && recorded != fmt.Sprint(state.LastSeq) {
			err = fmt.Errorf("the receipts end at message %s of %d", recorded, state.LastSeq)
		}

		return err
	})

	failOverFrozen(p, time.Minute)
}
