package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSetupNeverAssumesAnExistingSlotWasIdle(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.expectValue("1", "SELECT count(idle_at) FROM outbox_receipt")

	// An installation that predates receipts has a slot, but no receipt.
	o.exec("DELETE FROM outbox_receipt")
	o.run("setup").WaitExit(0, testenv.Timeout)

	o.expectValue("1", "SELECT count(*) FROM outbox_receipt WHERE number = 1 AND idle_at IS NULL")
}
