package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSetupNeverAssumesAnExistingSlotWasIdle(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.expectValue("1", "SELECT count(idle_at) FROM outbox_cdc.outbox_receipt")

	// A slot that is taken over from another program has no receipt.
	o.exec("DELETE FROM outbox_cdc.outbox_receipt", "DELETE FROM outbox_cdc.outbox_source")
	o.run("setup").WaitExit(0, testenv.Timeout)

	o.expectValue("0", "SELECT count(idle_at) FROM outbox_cdc.outbox_receipt")
}
