package repair

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSetupNeverAssumesAnExistingSlotWasIdle(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.ExpectValue("1", "SELECT count(idle_at) FROM outbox_cdc.outbox_receipt")

	// A slot that is taken over from another program has no receipt.
	o.Exec("DELETE FROM outbox_cdc.outbox_receipt", "DELETE FROM outbox_cdc.outbox_source")
	o.Run("setup").WaitExit(0, testenv.Timeout)

	o.ExpectValue("0", "SELECT count(idle_at) FROM outbox_cdc.outbox_receipt")
}
