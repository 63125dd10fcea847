package examples_test

import (
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// wrongInvoicesSQL lists the orders up to $1 that have no invoice, and all that have several.
const wrongInvoicesSQL = `
SELECT format('order %s has %s invoices', id, count(order_id))
FROM shop_orders
LEFT JOIN shop_invoices ON order_id = id
GROUP BY id
HAVING count(order_id) > 1 OR (count(order_id) = 0 AND id <= $1::text::bigint)`

func TestEmbeddedSurvivesAKilledLeader(t *testing.T) {
	testenv.Slow(t)

	binary := filepath.Join(t.TempDir(), "embedded")
	if out, err := testenv.Go("build", "-C", "shop", "-ldflags=-w", "-o", binary, "./embedded").CombinedOutput(); err != nil {
		t.Fatalf("build: %v\n%s", err, out)
	}

	databaseURL := testenv.Postgres(t).NewDatabase(t)
	command := testenv.Command{
		Path: binary,
		Env:  []string{"DATABASE_URL=" + databaseURL, "NATS_URL=" + testenv.SharedNATS(t)},
	}

	// Both instances set up at the same time, and either may win the slot.
	leader := testenv.RunCommand(t, command)
	standby := testenv.RunCommand(t, command)

	const role = "state=(streaming|standby)"
	firstRole := leader.WaitLine(role, testenv.Timeout)
	standby.WaitLine(role, testenv.Timeout)

	if strings.Contains(firstRole, "state=standby") {
		leader, standby = standby, leader
	}

	leader.WaitLine(`invoice for order \d\d`, testenv.Timeout)
	leader.Kill()
	standby.WaitLine("state=streaming", testenv.Timeout)

	// The survivor keeps placing orders, so this includes some from after the takeover.
	lastOrder := testenv.Query(t, databaseURL, "SELECT max(id) + 5 FROM shop_orders")[0]

	testenv.Eventually(t, testenv.Timeout, func() error {
		if len(testenv.Query(t, databaseURL, "SELECT id FROM shop_orders WHERE id::text = $1", lastOrder)) == 0 {
			return fmt.Errorf("order %s has not been placed", lastOrder)
		}
		if wrong := testenv.Query(t, databaseURL, wrongInvoicesSQL, lastOrder); len(wrong) > 0 {
			return fmt.Errorf("%q", wrong)
		}

		return nil
	})

	standby.Signal(syscall.SIGTERM)
	standby.WaitExit(0, testenv.Timeout)
}
