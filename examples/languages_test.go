//go:build languages

package examples_test

import (
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const correctCustomerSQL = `
	UPDATE outbox SET payload = '{"order": 42, "customer": "Ada", "cents": 450}'
	WHERE payload -> 'customer' = 'null'`

// `make test-examples` installs the libraries that these programs import.
func TestLanguagesBookEachOrderOnce(t *testing.T) {
	languages := []struct{ name, interpreter, orders, billing string }{
		{"node", "node", "node/orders.js", "node/billing.js"},
		{"python", "python3", "python/orders.py", "python/billing.py"},
	}

	for _, language := range languages {
		t.Run(language.name, func(t *testing.T) {
			binary := testenv.Binary(t)
			dev := startDev(t)
			run := dev.run

			run(binary, "migrate", "up", "--inbox").WaitExit(0, testenv.Timeout)
			run(language.interpreter, language.orders).WaitExit(0, testenv.Timeout)

			billing := run(language.interpreter, language.billing)
			billing.WaitLine("^booked order 1$", testenv.Timeout)

			// A replayed event has the same ID, and a restarted consumer must still recognize it.
			billing.Kill()
			run(binary, "replay", "--aggregate", "order/1").WaitExit(0, testenv.Timeout)

			billing = run(language.interpreter, language.billing)
			billing.WaitLine("^ignored duplicate of order 1$", 2*testenv.Timeout)

			// An earlier order could have overtaken the replay.
			run(language.interpreter, language.orders).WaitExit(0, testenv.Timeout)
			billing.WaitLine("^booked order 2$", 2*testenv.Timeout)

			got := testenv.Query(t, dev.databaseURL, "SELECT concat_ws(' ', order_id, customer, cents) FROM invoices ORDER BY id")
			if want := []string{"1 Ada 450", "2 Ada 450"}; !slices.Equal(got, want) {
				t.Errorf("invoices: %q, want %q", got, want)
			}

			dev.expectSampleBookedAfterInvalidEvents(billing)

			// Only one of the five invalid events is corrected, but the replay publishes all of them.
			testenv.Exec(t, dev.databaseURL, correctCustomerSQL)
			run(binary, "replay", "--aggregate", "order/0", "--yes").WaitExit(0, testenv.Timeout)
			dev.expectOutcome(billing, "4 set aside, 2 booked")
		})
	}
}
