package reconcile

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestJoinGivesWayToDDL(t *testing.T) {
	t.Parallel()

	// This stands for a long join: it has locked the table, and runs until the test lets it finish.
	const (
		joinSQL      = `SELECT count(*) FROM public.outbox, pg_advisory_xact_lock_shared(1)`
		isRunningSQL = `
			SELECT count(*)::text FROM pg_locks
			WHERE locktype = 'advisory' AND NOT granted
			  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`
	)

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(3)

	finish := f.Begin("SELECT pg_advisory_xact_lock(1)")
	conn := f.Connect()
	joined := make(chan error)

	var rows int64

	go func() {
		_, err := join(f.Context(), conn, joinSQL, nil, &rows)
		joined <- err
	}()

	testenv.Eventually(t, testenv.Timeout, func() error {
		if waiting := testenv.Query(t, f.URL, isRunningSQL)[0]; waiting != "1" {
			return fmt.Errorf("%s statements are waiting", waiting)
		}

		return nil
	})

	f.Exec("ALTER TABLE outbox ADD note text")
	f.Insert(1)
	finish()

	if err := <-joined; err != nil || rows != 4 {
		t.Errorf("got %d rows, %v, want the 4 of a second attempt", rows, err)
	}
}

func TestJoinNamesTheTempFileLimit(t *testing.T) {
	t.Parallel()

	// The IDs of these receipts exceed the memory of a hash join. Without compression, they would take 200 MB of
	// storage and as much WAL, which is slow on a busy machine.
	const fillSQL = `
		ALTER TABLE outbox_cdc.outbox_receipt ALTER event_ids SET STORAGE EXTENDED;

		INSERT INTO outbox_cdc.outbox_receipt (source, state, event_ids)
		SELECT 'shop', 'skipped', ARRAY(SELECT n || ':' || i || repeat(' ', 1000) FROM generate_series(1, 2000) i)
		FROM generate_series(1, 100) n`

	o := newOutbox(t, outboxtest.Options{})
	o.miss(3)
	o.Exec(fillSQL, "ALTER DATABASE "+testenv.DatabaseName(t, o.URL)+" SET temp_file_limit = '1MB'")

	conn := o.Connect()
	_, err := Recover(o.Context(), conn, o.stream, o.Outbox, RecoverOptions{})
	must(t, conn.Close(o.Context()))

	if !fault.Is(err, fault.CodeServerTempFileLimit) || !strings.Contains(err.Error(), "temp_file_limit") {
		t.Fatalf("got %v, want an error that names temp_file_limit", err)
	}

	o.Exec(fault.Classify(err).Hint)
	o.recover()
	o.expect("false", "true")
}
