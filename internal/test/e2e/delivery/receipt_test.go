package delivery

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestFailingReceiptsHoldTheSlotNotDelivery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, block := range map[string]func(*e2e.Outbox) (unblock func()){
		"table locked": func(o *e2e.Outbox) func() {
			tx := o.Begin("LOCK TABLE outbox_cdc.outbox_receipt")
			return func() {
				if err := tx.Rollback(o.TB.Context()); err != nil {
					o.TB.Fatal(err)
				}
			}
		},
		"inserts rejected": func(o *e2e.Outbox) func() {
			o.Exec("ALTER TABLE outbox_cdc.outbox_receipt ADD CONSTRAINT unwritable CHECK (false) NOT VALID")
			return func() { o.Exec("ALTER TABLE outbox_cdc.outbox_receipt DROP CONSTRAINT unwritable") }
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			// On the shared server, the open transaction would block other tests from creating slots.
			o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
			f := o.StartStreaming()
			o.Insert("before", 3)
			o.DeliverAll()

			unblock := block(o)
			o.Insert("during", 3)
			f.WaitLog("cannot write receipts")
			o.Insert("later", 3)
			o.ExpectAll()
			o.WaitVerdict("receipts-failing", 3)

			firstWithoutReceipt := e2e.Position(t, o.Stored()[3])
			if confirmed := o.Confirmed(); confirmed > firstWithoutReceipt.CommitLSN {
				t.Errorf("the slot is at %s, past event %s, which has no receipt", confirmed, firstWithoutReceipt)
			}

			unblock()
			o.DeliverAll()
			o.ExpectAll()
			o.WaitVerdict("delivering", 0)
			o.ExpectPrune(e2e.Pruned{Deleted: 9})
		})
	}
}

func TestStatusShowsWhyTheLeaderStopped(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))

	// Without HTTP, status can learn the reason only from the database, as on another machine.
	leader := o.Run("start", "--http", "off")
	leader.WaitLine(`"state":"streaming"`, testenv.Timeout)
	undo := o.RejectDeadLetters()
	o.InsertEvent("a", "1", "elsewhere."+o.Stream)
	leader.WaitLine(`"state":"failed"`, testenv.Timeout)

	testenv.Eventually(t, testenv.Timeout, func() error {
		p := o.Run("status")
		if code := p.Wait(testenv.Timeout); code != 3 || !strings.Contains(p.Stdout(), "obstacle") {
			return fmt.Errorf("status exited with %d, want 3 and the constraint: %s", code, p.Stdout())
		}
		return nil
	})

	// The reason does not outlive its cause.
	leader.Kill()
	undo()
	o.StartStreaming()
	o.WaitConfirmed()
	o.Run("dead-letter", "discard", "--all", "--yes").WaitExit(0, testenv.Timeout)
	o.WaitVerdict("delivering", 0)
}
