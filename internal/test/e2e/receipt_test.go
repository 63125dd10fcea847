package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestFailingReceiptsHoldTheSlotNotDelivery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, block := range map[string]func(*outbox) (unblock func()){
		"table locked": func(o *outbox) func() {
			tx := o.begin("LOCK TABLE outbox_cdc.outbox_receipt")
			return func() {
				if err := tx.Rollback(o.tb.Context()); err != nil {
					o.tb.Fatal(err)
				}
			}
		},
		"inserts rejected": func(o *outbox) func() {
			o.exec("ALTER TABLE outbox_cdc.outbox_receipt ADD CONSTRAINT unwritable CHECK (false) NOT VALID")
			return func() { o.exec("ALTER TABLE outbox_cdc.outbox_receipt DROP CONSTRAINT unwritable") }
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			// On the shared server, the open transaction would block other tests from creating slots.
			o := newOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
			f := o.startStreaming()
			o.insert("before", 3)
			o.deliverAll()

			unblock := block(o)
			o.insert("during", 3)
			f.waitLog("cannot write receipts")
			o.insert("later", 3)
			o.expectAll()
			o.waitVerdict("receipts-failing", 3)

			firstWithoutReceipt := position(t, o.stored()[3])
			if confirmed := o.confirmed(); confirmed > firstWithoutReceipt.CommitLSN {
				t.Errorf("the slot is at %s, past event %s, which has no receipt", confirmed, firstWithoutReceipt)
			}

			unblock()
			o.deliverAll()
			o.expectAll()
			o.waitVerdict("delivering", 0)
			o.expectPrune(pruned{Deleted: 9})
		})
	}
}

func TestStatusShowsWhyTheLeaderStopped(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))

	// Without HTTP, status can learn the reason only from the database, as on another machine.
	leader := o.run("start", "--http", "off")
	leader.WaitLine(`"state":"streaming"`, testenv.Timeout)
	undo := o.rejectDeadLetters()
	o.insertEvent("a", "1", "elsewhere."+o.stream)
	leader.WaitLine(`"state":"failed"`, testenv.Timeout)

	testenv.Eventually(t, testenv.Timeout, func() error {
		p := o.run("status")
		if code := p.Wait(testenv.Timeout); code != 3 || !strings.Contains(p.Stdout(), "obstacle") {
			return fmt.Errorf("status exited with %d, want 3 and the constraint: %s", code, p.Stdout())
		}
		return nil
	})

	// The reason does not outlive its cause.
	leader.Kill()
	undo()
	o.startStreaming()
	o.waitConfirmed()
	o.run("dead-letter", "discard", "--all", "--yes").WaitExit(0, testenv.Timeout)
	o.waitVerdict("delivering", 0)
}
