package examples_test

import (
	"os"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestDemoBooksEachOrderOnce(t *testing.T) {
	testenv.Slow(t)

	demo := testenv.RunCommand(t, testenv.Command{Path: "./demo.sh", Env: []string{"ORDERS=50", "CHAOS=1"}})
	demo.WaitLine("^committed 45 orders, 45 events arrived, 45 invoices booked$", 10*testenv.Timeout)
	demo.WaitExit(0, testenv.Timeout)
}
