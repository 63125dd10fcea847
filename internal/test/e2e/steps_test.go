package e2e

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var (
	// noLossClaims matches assurances that no command is in a position to give.
	noLossClaims = regexp.MustCompile(`(?i)(nothing|no event) (is |was )?lost`)

	// repairMessages matches the log lines that an undamaged installation never prints.
	repairMessages = regexp.MustCompile(`"msg":"(gap found|stream rolled back|events lost|recovered|slot replaced)"`)
)

func expectNoOutput(tb testing.TB, p *testenv.Program, unwanted *regexp.Regexp) {
	tb.Helper()

	for _, line := range p.Lines() {
		if unwanted.MatchString(line) {
			tb.Errorf("unexpected output: %s", line)
		}
	}
}

// deliverAndStop commits n events and runs a forwarder until they are delivered.
func (o *outbox) deliverAndStop(aggregate string, n int) *forwarder {
	o.tb.Helper()

	o.insert(aggregate, n)
	f := o.startStreaming()
	o.waitConfirmed()
	f.stop()

	return f
}

// begin runs a statement in a transaction that stays open.
func (o *outbox) begin(sql string) pgx.Tx {
	o.tb.Helper()

	tx, err := o.connect().Begin(o.tb.Context())
	if err != nil {
		o.tb.Fatal(err)
	}
	if _, err := tx.Exec(o.tb.Context(), sql); err != nil {
		o.tb.Fatal(err)
	}
	return tx
}

type statusReport struct {
	Verdict   struct{ Code string }
	GapEvents int `json:"gap_events"`
}

// waitVerdict waits until status reports this verdict and exit code.
func (o *outbox) waitVerdict(verdict string, exitCode int) (report statusReport) {
	o.tb.Helper()

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		p := o.run("status", "--json")
		code := p.Wait(testenv.Timeout)
		expectNoOutput(o.tb, p, noLossClaims)

		report = statusReport{}
		if err := json.Unmarshal([]byte(p.Stdout()), &report); err != nil {
			return fmt.Errorf("read status: %w: %s", err, p.Stderr())
		}
		if report.Verdict.Code != verdict || code != exitCode {
			return fmt.Errorf("status reports %s with exit code %d, want %s with %d",
				report.Verdict.Code, code, verdict, exitCode)
		}
		return nil
	})
	return report
}

func (o *outbox) openStream() jetstream.Stream {
	o.tb.Helper()

	stream, err := testenv.JetStream(o.tb, o.natsURL).Stream(o.tb.Context(), o.stream)
	if err != nil {
		o.tb.Fatal(err)
	}
	return stream
}

func (o *outbox) purge(options ...jetstream.StreamPurgeOpt) {
	o.tb.Helper()

	if err := o.openStream().Purge(o.tb.Context(), options...); err != nil {
		o.tb.Fatal(err)
	}
}

// waitMessageCount waits until the stream contains exactly n messages.
func (o *outbox) waitMessageCount(n int) {
	o.tb.Helper()

	js := testenv.JetStream(o.tb, o.natsURL)

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		state, err := o.state(js)
		if err == nil && state.Msgs != uint64(n) {
			return fmt.Errorf("the stream contains %d messages, want %d", state.Msgs, n)
		}
		return err
	})
}

// expectValue waits until a query returns want.
func (o *outbox) expectValue(want, sql string) {
	o.tb.Helper()

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		if got := o.value(sql); got != want {
			return fmt.Errorf("%s: %s, want %s", sql, got, want)
		}
		return nil
	})
}

// execInSession runs a statement on a connection whose transaction or settings matter to the test.
func execInSession(tb testing.TB, conn *pgx.Conn, sql string, args ...any) {
	tb.Helper()

	if _, err := conn.Exec(testenv.Context(tb, testenv.Timeout), sql, args...); err != nil {
		tb.Fatalf("%s: %v", sql, err)
	}
}

// insertPaddedTx commits n events with payloads of the given size in one transaction.
func (o *outbox) insertPaddedTx(aggregate string, n, payloadBytes int) {
	o.tb.Helper()

	const insert = `
		INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', '%s', i, 'placed', to_jsonb(repeat('x', %d))
		FROM generate_series(1, %d) i`

	o.exec(fmt.Sprintf(insert, aggregate, payloadBytes, n))
}

// advanceWALSegments switches to a new WAL segment n times.
func (o *outbox) advanceWALSegments(n int) {
	o.tb.Helper()

	for range n {
		// pg_switch_wal does nothing if the current segment is empty.
		o.exec("SELECT pg_logical_emit_message(true, 'wal', '')", "SELECT pg_switch_wal()")
	}
}

// documentOf runs a command with --json, checks its exit code and returns the decoded output.
func documentOf[T any](o *outbox, code int, args ...string) (document T) {
	o.tb.Helper()

	if !slices.Contains(args, "--json") {
		args = append(args, "--json")
	}
	p := o.run(args...)
	p.WaitExit(code, 4*testenv.Timeout)

	if err := json.Unmarshal([]byte(p.Stdout()), &document); err != nil {
		o.tb.Fatalf("%v: %v in %q", args, err, p.Stdout())
	}
	return document
}

// deliverAll waits until everything committed so far is delivered.
func (o *outbox) deliverAll() {
	o.tb.Helper()
	o.run("wait").WaitExit(0, 4*testenv.Timeout)
}
