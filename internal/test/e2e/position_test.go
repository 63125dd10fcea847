package e2e

import (
	"slices"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSlotNeverPassesAPendingEvent(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.setDatabase("wal_sender_timeout", "0") // The server never requests a status update.
	o.updateStream(rejectAfter(2))
	f := o.startStreaming()
	o.insert("a", 2)
	o.expectAll()

	// With no event pending, the slot follows the WAL of any database.
	otherDatabase := testenv.Postgres(t).NewDatabase(t)
	for _, url := range []string{o.databaseURL, otherDatabase} {
		lsn := writeUnrelatedWAL(t, url)
		o.waitSlotReaches(lsn, testenv.Timeout)
	}

	// The full stream rejects this event, so the slot must stop.
	o.insert("pending", 1)
	f.waitNotReady()
	writeUnrelatedWAL(t, o.databaseURL)
	writeUnrelatedWAL(t, otherDatabase)
	o.waitStatusUpdates(3)
	confirmedLSN := o.confirmed()

	o.updateStream(rejectAfter(-1))
	o.expectAll()
	if commitLSN := position(t, o.published()[2]).CommitLSN; confirmedLSN > commitLSN {
		t.Errorf("the slot was at %s, past the pending event at %s", confirmedLSN, commitLSN)
	}

	o.waitConfirmed()
	f.waitReady()
}

func TestAllKindsOfTransactionsArriveInCommitOrder(t *testing.T) {
	t.Parallel()

	const insertVersions = `
		INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', $1::text, i, 'placed', to_jsonb(repeat('x', 300))
		FROM generate_series($2::int, $3::int) i`
	const insertLast = `
		INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type)
		VALUES ('order', 'last', 1, 'placed')`
	const selectIDs = "SELECT event_id::text FROM outbox WHERE aggregate_id = $1 ORDER BY aggregate_version"

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	o.setDatabase("logical_decoding_work_mem", "64kB") // Large transactions spill to disk.
	f := o.startStreaming()

	// The slot advances past the first rows of one open and two prepared transactions.
	slow := o.connect()
	execInSession(t, slow, "BEGIN")
	execInSession(t, slow, insertVersions, "slow", 1, 1)

	writer := o.connect()
	prepared := testenv.UniqueName("prepared")
	aborted := testenv.UniqueName("aborted")
	for _, name := range []string{prepared, aborted} {
		execInSession(t, writer, "BEGIN")
		execInSession(t, writer, insertVersions, name, 1, 1)
		execInSession(t, writer, "PREPARE TRANSACTION '"+name+"'")
	}

	o.insert("quick", 1)
	o.waitConfirmed()
	f.Kill()
	f = o.startStreaming()

	execInSession(t, slow, insertVersions, "slow", 2, 2)
	execInSession(t, slow, "COMMIT")
	o.exec("ROLLBACK PREPARED '"+aborted+"'", "COMMIT PREPARED '"+prepared+"'")

	// The rows of a COPY share one LSN.
	columns := []string{"aggregate_type", "aggregate_id", "aggregate_version", "event_type"}
	rows := pgx.CopyFromRows([][]any{
		{"order", "copied", 1, "placed"},
		{"order", "copied", 2, "placed"},
		{"order", "copied", 3, "placed"},
	})
	copied, err := writer.CopyFrom(testenv.Context(t, testenv.Timeout), pgx.Identifier{"public", "outbox"}, columns, rows)
	if err != nil || copied != 3 {
		t.Fatalf("copied %d rows, want 3: %v", copied, err)
	}

	f.Kill()
	o.startStreaming()

	// A spilled transaction is partly rolled back.
	execInSession(t, writer, "BEGIN")
	execInSession(t, writer, insertVersions, "kept", 1, 500)
	execInSession(t, writer, "SAVEPOINT s")
	execInSession(t, writer, insertVersions, "undone", 1, 500)
	execInSession(t, writer, "ROLLBACK TO SAVEPOINT s")
	execInSession(t, writer, insertVersions, "kept", 501, 505)
	execInSession(t, writer, "COMMIT")
	o.exec(insertLast)

	var want []string
	for _, aggregate := range []string{"quick", "slow", prepared, "copied", "kept", "last"} {
		want = append(want, o.query(selectIDs, aggregate)...)
	}
	o.expectStored(want...)
	o.waitConfirmed()
}

func TestHugeTransactionIsNeverHeldInMemory(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		rows        = 20_000
		rowBytes    = 10_000
		maxMemoryKB = 200 << 10 // This allows for the race detector.
	)

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	o.insertPaddedTx("huge", rows, rowBytes)

	// The first forwarder stops in the middle of the transaction.
	f := o.startStreaming("--max-in-flight-bytes", "4MiB")
	o.waitStored(rows / 10)
	f.stop()
	confirmedLSN := o.confirmed()

	f = o.startStreaming("--max-in-flight-bytes", "4MiB")
	o.waitConfirmed()
	if peak := f.peakMemoryKB(); peak > maxMemoryKB {
		t.Errorf("peak memory is %d KiB, want at most %d", peak, maxMemoryKB)
	}

	messages := testenv.DumpHeaders(t, o.natsURL, o.stream)
	if got := testenv.MessageIDs(messages); !slices.Equal(got, o.rows()) {
		t.Errorf("the stream contains %s", summary(got))
	}
	if commitLSN := position(t, messages[0]).CommitLSN; confirmedLSN > commitLSN {
		t.Errorf("the slot was at %s, past the partly published transaction at %s", confirmedLSN, commitLSN)
	}
}

// After a crash the slot redelivers events that the stream has already evicted. Republishing them
// would evict newer ones.
func TestRestartDoesNotEvictNewerMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	tests := map[string]struct {
		limit func(*jetstream.StreamConfig)
		kept  int
	}{
		"per stream":  {func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = 10 }, 10},
		"per subject": {func(cfg *jetstream.StreamConfig) { cfg.MaxMsgsPerSubject = 1 }, 1},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(shortWindow)
			o.updateStream(test.limit)
			o.storeUnconfirmed(1000, func() { o.insert("a", 1000) })

			f := o.startStreaming()
			o.insert("b", 1)
			o.waitConfirmed()

			// The limit has removed messages that had no receipt, so events may have been repeated. The newest
			// events must still come last.
			rows := o.rows()
			o.expectStored(rows[len(rows)-test.kept:]...)
			f.expectQuietLog()
		})
	}
}

// CloudEvents requires a type, so this event would be poison if it were not already stored.
func TestStoredEventIsRecognizedAfterAFormatChange(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.update("--subject", o.stream+".{aggregate_type}")
	o.exec("ALTER TABLE outbox ALTER event_type DROP NOT NULL")
	o.storeUnconfirmed(1, func() { o.exec("INSERT INTO outbox (aggregate_type, aggregate_id) VALUES ('order', 'a')") })

	o.update("--format", "cloudevents")
	o.startStreaming()
	o.waitConfirmed()
	o.expectAll()
	o.expectDeadLetters()
}

// No process streams from the slot during the outage, so the WAL of other tables would accumulate.
func TestIdleSlotReleasesWALWhileNATSIsUnreachable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	_, nats := o.useProxies()
	f := o.startStreaming()
	nats.Cut()
	f.waitNotReady()

	// The forwarder advances an idle slot once per minute.
	lsn := writeUnrelatedWAL(t, o.databaseURL)
	o.waitSlotReaches(lsn, 4*testenv.Timeout)

	o.insert("pending", 3)
	nats.Heal()
	o.expectAll()
}
