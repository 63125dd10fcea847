package delivery

import (
	"slices"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSlotNeverPassesAPendingEvent(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.SetDatabase("wal_sender_timeout", "0") // The server never requests a status update.
	o.UpdateStream(e2e.RejectAfter(2))
	f := o.StartStreaming()
	o.Insert("a", 2)
	o.ExpectAll()

	// With no event pending, the slot follows the WAL of any database.
	otherDatabase := testenv.Postgres(t).NewDatabase(t)
	for _, url := range []string{o.DatabaseURL, otherDatabase} {
		lsn := e2e.WriteUnrelatedWAL(t, url)
		o.WaitSlotReaches(lsn, testenv.Timeout)
	}

	// The full stream rejects this event, so the slot must stop.
	o.Insert("pending", 1)
	f.WaitNotReady()
	e2e.WriteUnrelatedWAL(t, o.DatabaseURL)
	e2e.WriteUnrelatedWAL(t, otherDatabase)
	o.WaitStatusUpdates(3)
	confirmedLSN := o.Confirmed()

	o.UpdateStream(e2e.RejectAfter(-1))
	o.ExpectAll()
	if commitLSN := e2e.Position(t, o.Published()[2]).CommitLSN; confirmedLSN > commitLSN {
		t.Errorf("the slot was at %s, past the pending event at %s", confirmedLSN, commitLSN)
	}

	o.WaitConfirmed()
	f.WaitReady()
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

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	o.SetDatabase("logical_decoding_work_mem", "64kB") // Large transactions spill to disk.
	f := o.StartStreaming()

	// The slot advances past the first rows of one open and two prepared transactions.
	slow := o.Connect()
	e2e.ExecInSession(t, slow, "BEGIN")
	e2e.ExecInSession(t, slow, insertVersions, "slow", 1, 1)

	writer := o.Connect()
	prepared := testenv.UniqueName("prepared")
	aborted := testenv.UniqueName("aborted")
	for _, name := range []string{prepared, aborted} {
		e2e.ExecInSession(t, writer, "BEGIN")
		e2e.ExecInSession(t, writer, insertVersions, name, 1, 1)
		e2e.ExecInSession(t, writer, "PREPARE TRANSACTION '"+name+"'")
	}

	o.Insert("quick", 1)
	o.WaitConfirmed()
	f.Kill()
	f = o.StartStreaming()

	e2e.ExecInSession(t, slow, insertVersions, "slow", 2, 2)
	e2e.ExecInSession(t, slow, "COMMIT")
	o.Exec("ROLLBACK PREPARED '"+aborted+"'", "COMMIT PREPARED '"+prepared+"'")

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
	o.StartStreaming()

	// A spilled transaction is partly rolled back.
	e2e.ExecInSession(t, writer, "BEGIN")
	e2e.ExecInSession(t, writer, insertVersions, "kept", 1, 500)
	e2e.ExecInSession(t, writer, "SAVEPOINT s")
	e2e.ExecInSession(t, writer, insertVersions, "undone", 1, 500)
	e2e.ExecInSession(t, writer, "ROLLBACK TO SAVEPOINT s")
	e2e.ExecInSession(t, writer, insertVersions, "kept", 501, 505)
	e2e.ExecInSession(t, writer, "COMMIT")
	o.Exec(insertLast)

	var want []string
	for _, aggregate := range []string{"quick", "slow", prepared, "copied", "kept", "last"} {
		want = append(want, o.Query(selectIDs, aggregate)...)
	}
	o.ExpectStored(want...)
	o.WaitConfirmed()
}

func TestHugeTransactionIsNeverHeldInMemory(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		rows        = 20_000
		rowBytes    = 10_000
		maxMemoryKB = 200 << 10 // This allows for the race detector.
	)

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	o.InsertPaddedTx("huge", rows, rowBytes)

	// The first forwarder stops in the middle of the transaction.
	f := o.StartStreaming("--max-in-flight-bytes", "4MiB")
	o.WaitStored(rows / 10)
	f.Stop()
	confirmedLSN := o.Confirmed()

	f = o.StartStreaming("--max-in-flight-bytes", "4MiB")
	o.WaitConfirmed()
	if peak := f.PeakMemoryKB(); peak > maxMemoryKB {
		t.Errorf("peak memory is %d KiB, want at most %d", peak, maxMemoryKB)
	}

	messages := testenv.DumpHeaders(t, o.NATSURL, o.Stream)
	if got := testenv.MessageIDs(messages); !slices.Equal(got, o.Rows()) {
		t.Errorf("the stream contains %s", e2e.Summary(got))
	}
	if commitLSN := e2e.Position(t, messages[0]).CommitLSN; confirmedLSN > commitLSN {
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

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(e2e.ShortWindow)
			o.UpdateStream(test.limit)
			o.StoreUnconfirmed(1000, func() { o.Insert("a", 1000) })

			f := o.StartStreaming()
			o.Insert("b", 1)
			o.WaitConfirmed()

			// The limit has removed messages that had no receipt, so events may have been repeated. The newest
			// events must still come last.
			rows := o.Rows()
			o.ExpectStored(rows[len(rows)-test.kept:]...)
			f.ExpectQuietLog()
		})
	}
}

// CloudEvents requires a type, so this event would be poison if it were not already stored.
func TestStoredEventIsRecognizedAfterAFormatChange(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Update("--subject", o.Stream+".{aggregate_type}")
	o.Exec("ALTER TABLE outbox ALTER event_type DROP NOT NULL")
	o.StoreUnconfirmed(1, func() { o.Exec("INSERT INTO outbox (aggregate_type, aggregate_id) VALUES ('order', 'a')") })

	o.Update("--format", "cloudevents")
	o.StartStreaming()
	o.WaitConfirmed()
	o.ExpectAll()
	o.ExpectDeadLetters()
}

// No process streams from the slot during the outage, so the WAL of other tables would accumulate.
func TestIdleSlotReleasesWALWhileNATSIsUnreachable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	_, nats := o.UseProxies()
	f := o.StartStreaming()
	nats.Cut()
	f.WaitNotReady()

	// The forwarder advances an idle slot once per minute.
	lsn := e2e.WriteUnrelatedWAL(t, o.DatabaseURL)
	o.WaitSlotReaches(lsn, 4*testenv.Timeout)

	o.Insert("pending", 3)
	nats.Heal()
	o.ExpectAll()
}
