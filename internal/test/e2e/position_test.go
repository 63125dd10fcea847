package e2e

import (
	"fmt"
	"slices"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// storeUnconfirmed runs a forwarder that stores one event, and n more that PostgreSQL never hears of before it dies.
func (o *outbox) storeUnconfirmed(n int, insert func()) {
	o.tb.Helper()
	network, _ := o.behindProxies()
	f := o.startStreaming()
	o.insert(testenv.UniqueName("confirmed"), 1)
	o.waitConfirmed()
	js := testenv.JetStream(o.tb, o.natsURL)
	before, err := o.state(js)
	if err != nil {
		o.tb.Fatal(err)
	}
	network.Hold(testenv.ToServer)
	insert()
	testenv.Eventually(o.tb, testenv.Deadline, func() error {
		if now, err := o.state(js); err != nil || now.LastSeq < before.LastSeq+uint64(n) {
			return fmt.Errorf("sequence %d, it was %d (%w)", now.LastSeq, before.LastSeq, err)
		}
		return nil
	})
	f.Kill()
	network.Drop()
	o.direct()
}

// moveNeighbours writes WAL that is none of the outbox's, and returns where it ended in the middle of it.
func moveNeighbours(tb testing.TB, databaseURL string) string {
	tb.Helper()
	write := "SELECT pg_logical_emit_message(true, 'neighbour', repeat('x', 10000))"
	testenv.Exec(tb, databaseURL, write)
	end := testenv.Query(tb, databaseURL, "SELECT pg_current_wal_lsn()::text")[0]
	testenv.Exec(tb, databaseURL, write)
	return end
}

func TestSlotNeverPassesAWaitingEvent(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.setDatabase("wal_sender_timeout", "0") // the server never asks for a position
	o.updateStream(full(2))
	f := o.startStreaming()
	o.insert("a", 2)
	o.expectAll()
	elsewhere := testenv.Postgres(t).NewDatabase(t)
	for _, url := range []string{o.databaseURL, elsewhere} {
		end := parseLSN(t, moveNeighbours(t, url))
		testenv.Eventually(t, testenv.Deadline, func() error {
			if at := o.confirmed(); at < end {
				return fmt.Errorf("the slot stands at %s, the neighbours at %s", at, end)
			}
			return nil
		})
	}
	o.insert("waiting", 1)
	f.waitRed()
	moveNeighbours(t, o.databaseURL)
	moveNeighbours(t, elsewhere)
	o.waitStatuses(3)
	at := o.confirmed()
	o.updateStream(full(-1))
	o.expectAll()
	if commit := position(t, o.ours()[2]).CommitLSN; at > commit {
		t.Errorf("the slot stood at %s while the event of %s waited", at, commit)
	}
	o.waitConfirmed()
	f.waitReady()
}

func TestTransactionsArriveInCommitOrderWhateverTheirShape(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	o.setDatabase("logical_decoding_work_mem", "64kB") // large transactions are spilled
	f := o.startStreaming()
	restart := func() { f.Kill(); f = o.startStreaming() }
	ctx := testenv.Context(t, 4*testenv.Deadline)
	const row = `INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', '%s', i, 'placed', to_jsonb(repeat('x', 300)) FROM generate_series(%d, %d) i;`

	// The slot stands behind the first row of a transaction that is still open or prepared.
	slow := o.connect()
	if _, err := slow.Exec(ctx, "BEGIN;"+fmt.Sprintf(row, "slow", 1, 1)); err != nil {
		t.Fatal(err)
	}
	prepared := testenv.UniqueName("prepared")
	o.exec("BEGIN;"+fmt.Sprintf(row, "prepared", 1, 1)+"PREPARE TRANSACTION '"+prepared+"'",
		"BEGIN;"+fmt.Sprintf(row, "never", 1, 1)+"PREPARE TRANSACTION '"+prepared+"x'")
	o.insert("quick", 1)
	o.waitConfirmed()
	restart()
	if _, err := slow.Exec(ctx, fmt.Sprintf(row, "slow", 2, 2)+"COMMIT"); err != nil {
		t.Fatal(err)
	}
	o.exec("ROLLBACK PREPARED '"+prepared+"x'", "COMMIT PREPARED '"+prepared+"'")

	// All rows of a COPY have one LSN.
	copied, err := o.connect().CopyFrom(ctx, pgx.Identifier{"public", "outbox"},
		[]string{"aggregate_type", "aggregate_id", "aggregate_version", "event_type"},
		pgx.CopyFromRows([][]any{{"order", "copied", 1, "placed"}, {"order", "copied", 2, "placed"}, {"order", "copied", 3, "placed"}}))
	if err != nil || copied != 3 {
		t.Fatalf("copied %d rows: %v", copied, err)
	}
	restart()
	o.exec("BEGIN;"+fmt.Sprintf(row, "kept", 1, 500)+"SAVEPOINT s;"+fmt.Sprintf(row, "undone", 1,
		500)+"ROLLBACK TO SAVEPOINT s;"+fmt.Sprintf(row, "kept", 501, 505)+"COMMIT",
		"BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type) VALUES ('order', 'deleted', 1, 'placed'); COMMIT")
	var want []string
	for _, aggregate := range []string{"quick", "slow", "prepared", "copied", "kept", "deleted"} {
		want = append(want, o.query("SELECT event_id::text FROM outbox WHERE aggregate_id = $1 ORDER BY aggregate_version", aggregate)...)
	}
	o.expectStored(want...)
	o.waitConfirmed()
}

func TestHugeTransactionIsNeverHeldInMemory(t *testing.T) {
	t.Parallel()
	const rows, rowBytes, memoryMaxKB = 20_000, 10_000, 200 << 10 // of a binary that may carry the race detector
	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	o.exec(fmt.Sprintf(`INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', 'huge', i, 'placed', to_jsonb(repeat('x', %d)) FROM generate_series(1, %d) i`, rowBytes, rows))
	f := o.startStreaming("--max-in-flight-bytes", "4MiB")
	o.waitStored(rows / 10)
	f.stop()
	at := o.confirmed()
	f = o.startStreaming("--max-in-flight-bytes", "4MiB")
	o.waitConfirmed()
	if peak := f.peakMemoryKB(); peak > memoryMaxKB {
		t.Errorf("%d KiB of memory, want at most %d", peak, memoryMaxKB)
	}
	messages := testenv.DumpHeaders(t, o.natsURL, o.stream)
	if got := testenv.MessageIDs(messages); !slices.Equal(got, o.rows()) {
		t.Errorf("stream holds %s", summary(got))
	}
	if commit := position(t, messages[0]).CommitLSN; at > commit {
		t.Errorf("the slot stood at %s in the middle of the transaction of %s", at, commit)
	}
}

// After a crash the slot brings events again that the stream has dropped: stored once more, they would push
// out newer ones.
func TestRestartPushesNoNewMessageOut(t *testing.T) {
	t.Parallel()
	for name, limit := range map[string]func(*jetstream.StreamConfig){
		"of all":          func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = 10 },
		"of each subject": func(cfg *jetstream.StreamConfig) { cfg.MaxMsgsPerSubject = 1 },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(func(cfg *jetstream.StreamConfig) { shortWindow(cfg); limit(cfg) })
			o.storeUnconfirmed(1000, func() { o.insert("a", 1000) })
			f := o.startStreaming()
			o.insert("b", 1)
			o.waitConfirmed()
			if last := o.stored(); last[len(last)-1].Sequence != 1002 {
				t.Errorf("%d messages were stored, want 1002", last[len(last)-1].Sequence)
			}
			f.expectFewLines()
		})
	}
}

// As it is now the event could not be published: no event of the format may be without a type.
func TestStoredEventIsFoundAgainUnderAnotherFormat(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.flags = []string{"--subject", o.stream + ".{aggregate_type}"}
	o.exec("ALTER TABLE outbox ALTER event_type DROP NOT NULL")
	o.storeUnconfirmed(1, func() { o.exec("INSERT INTO outbox (aggregate_type, aggregate_id) VALUES ('order', 'a')") })
	o.startStreaming("--format", "cloudevents")
	o.waitConfirmed()
	o.expectAll()
	o.expectLetters()
}

// Nobody holds the slot then, and the WAL of all other tables would pile up.
func TestIdleSlotReleasesWALWhileNATSIsAway(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	_, nats := o.behindProxies()
	f := o.startStreaming()
	nats.Cut()
	f.waitRed()
	end := parseLSN(t, moveNeighbours(t, o.databaseURL))
	testenv.Eventually(t, 4*testenv.Deadline, func() error { // it looks once a minute
		if at := o.confirmed(); at < end {
			return fmt.Errorf("the slot stands at %s, the neighbours at %s", at, end)
		}
		return nil
	})
	o.insert("waiting", 3)
	nats.Heal()
	o.expectAll()
}
