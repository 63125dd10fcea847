package examples_test

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// devServers are those of a running `outbox-cdc dev`.
type devServers struct {
	t           *testing.T
	databaseURL string
	natsURL     string

	// sampleCommand is the one that it prints for appending an event.
	sampleCommand string
}

// startDev runs `outbox-cdc dev` until the test ends.
func startDev(t *testing.T) devServers {
	t.Helper()

	dev := testenv.Run(t, testenv.Binary(t), "dev", "--http", "off")

	// Only a graceful shutdown removes the temporary data.
	t.Cleanup(func() {
		dev.Signal(syscall.SIGTERM)
		dev.WaitExit(0, testenv.Timeout)
	})

	exported := func(name string) string {
		_, quoted, _ := strings.Cut(dev.WaitLine("^export "+name+"=", testenv.NewServerTimeout), "=")
		return strings.Trim(quoted, "'")
	}

	return devServers{
		t:             t,
		databaseURL:   exported("DATABASE_URL"),
		natsURL:       exported("NATS_URL"),
		sampleCommand: strings.TrimPrefix(dev.WaitLine("psql .*outbox_append", testenv.Timeout), "#"),
	}
}

func (d devServers) run(path string, args ...string) *testenv.Program {
	env := []string{"DATABASE_URL=" + d.databaseURL, "NATS_URL=" + d.natsURL}

	return testenv.RunCommand(d.t, testenv.Command{Path: path, Args: args, Env: env})
}

// expectSampleBookedAfterInvalidEvents needs a consumer that has started.
func (d devServers) expectSampleBookedAfterInvalidEvents(billing *testenv.Program) {
	d.t.Helper()

	const appendInvalidSQL = `
		SELECT outbox_append('order', '0', 'OrderPlaced', payload::jsonb)
		FROM unnest(ARRAY['{}', NULL, '"text"', '{"order": "seven", "customer": "Ada", "cents": 1}',
		                  '{"order": 7, "customer": null, "cents": 1}']) AS payload`

	testenv.Exec(d.t, d.databaseURL, appendInvalidSQL)
	d.run("bash", "-c", d.sampleCommand).WaitExit(0, testenv.Timeout)

	d.expectOutcome(billing, "5 set aside, 1 booked")
}

// expectOutcome waits for a number of open dead letters, and of invoices like the one of the sample.
func (d devServers) expectOutcome(billing *testenv.Program, want string) {
	d.t.Helper()

	const outcomeSQL = `
		SELECT format('%s set aside, %s booked', (SELECT count(*) FROM inbox_dead_letter WHERE resolved_at IS NULL), count(*))
		FROM invoices
		WHERE (order_id, customer, cents) = (42, 'Ada', 450)`

	testenv.Eventually(d.t, testenv.Timeout, func() error {
		if billing.Exited() {
			d.t.Fatal("the consumer has exited")
		}

		if got := testenv.Query(d.t, d.databaseURL, outcomeSQL); !slices.Equal(got, []string{want}) {
			return fmt.Errorf("got %v, want %s", got, want)
		}
		return nil
	})
}

func TestBillingSetsAsideInvalidEvents(t *testing.T) {
	testenv.Slow(t)

	binary := filepath.Join(t.TempDir(), "billing")
	if out, err := testenv.Go("build", "-ldflags=-w", "-o", binary, "./billing").CombinedOutput(); err != nil {
		t.Fatalf("build: %v\n%s", err, out)
	}

	dev := startDev(t)
	billing := dev.run(binary)
	billing.WaitLine("handling events", testenv.Timeout)

	dev.expectSampleBookedAfterInvalidEvents(billing)
}
