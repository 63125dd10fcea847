package reconcile

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// expectEachRowOnce checks that the requests and then the slot deliver the table in order.
func expectEachRowOnce(t *testing.T, f *outboxtest.Fixture) {
	t.Helper()

	got := f.Collect(outboxtest.Requested)
	for _, event := range f.PendingEvents() {
		got = append(got, string(event.Value(decode.FieldEventID)))
	}

	if want := f.EventIDs("true"); !slices.Equal(got, want) {
		t.Errorf("%d events are on their way, want the %d rows in order", len(got), len(want))
	}
}

func backfillAll(f *outboxtest.Fixture, conn *pg.Conn) error {
	all, err := outboxtable.NewCondition(f.Context(), f.Conn, "true")
	if err != nil {
		return err
	}

	if _, err := Backfill(f.Context(), conn, f.Outbox, all, nil); err != nil {
		return err
	}

	return createSlot(f, conn)
}

func createSlot(f *outboxtest.Fixture, conn *pg.Conn) error {
	_, err := CreateSlot(f.Context(), conn, nil, f.Outbox, SlotOptions{})

	return err
}

func recoverAll(f *outboxtest.Fixture, conn *pg.Conn) error {
	_, err := Recover(f.Context(), conn, outboxtest.Stream{}, f.Outbox, RecoverOptions{})

	return err
}

// A producer commits a row before each statement of the operation, while the table is locked as by VACUUM.
func TestRecoveryNeitherMissesNorBlocksConcurrentWrites(t *testing.T) {
	t.Parallel()

	for _, tc := range []struct {
		name           string
		isNew, hasSlot bool
		run            func(*outboxtest.Fixture, *pg.Conn) error
	}{
		{name: "backfill", isNew: true, run: backfillAll},
		{name: "backfill with a slot", isNew: true, hasSlot: true, run: backfillAll},
		{name: "create slot", run: createSlot},
		{name: "recover", run: recoverAll},
		{name: "recover with a slot", hasSlot: true, run: recoverAll},
	} {
		for _, isolation := range []string{"repeatable read", "serializable"} {
			t.Run(tc.name+" under "+isolation, func(t *testing.T) {
				t.Parallel()

				f := outboxtest.New(t, outboxtest.Options{})
				f.Insert(3)
				f.AdvanceSlot()

				if tc.isNew {
					f.Exec("DELETE FROM outbox_cdc.outbox_receipt", "DELETE FROM outbox_cdc.outbox_source")
				}
				if !tc.hasSlot {
					f.DropSlot()
				}

				f.Exec(fmt.Sprintf("ALTER DATABASE %s SET default_transaction_isolation = '%s'", testenv.DatabaseName(t, f.URL), isolation))
				endVacuum := f.Begin("LOCK public.outbox IN SHARE UPDATE EXCLUSIVE MODE")

				producer := f.Connect()
				conn := f.ConnectWith(outboxtest.Hooks{Before: func(sql string) {
					if _, err := producer.Exec(f.Context(), outboxtest.InsertSQL(1)); err != nil {
						t.Errorf("insert before %s: %v", sql, err)
					}
				}})

				must(t, tc.run(f, conn))
				endVacuum()
				expectEachRowOnce(t, f)
			})
		}
	}
}

// PostgreSQL creates a slot in two phases, each of which waits for the transactions that are open at its
// beginning. A commit during the second precedes the slot, but need not be visible when the slot is ready.
func TestCommitThatAwaitsAStandbyIsNotMissed(t *testing.T) {
	t.Parallel()

	const (
		assignXIDSQL = "SELECT pg_current_xact_id(), set_config('application_name', '%s', true)"

		isBlockerSQL = `
			SELECT FROM pg_stat_activity waiter, pg_stat_activity blocker
			WHERE blocker.pid = ANY (pg_blocking_pids(waiter.pid)) AND blocker.application_name = '%s'`

		awaitsStandbySQL = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
		endWaitSQL       = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
	)

	settings := map[string]string{"synchronous_standby_names": "absent", "synchronous_commit": "local", "autovacuum": "off"}
	f := outboxtest.New(t, outboxtest.Options{Cluster: testenv.CopyPostgres(t, settings)})
	f.DropSlot()

	await := func(query string) {
		t.Helper()

		testenv.Eventually(t, testenv.Timeout, func() error {
			if testenv.Query(t, f.URL, "SELECT EXISTS ("+query+")")[0] != "t" {
				return errors.New("no row: " + query)
			}

			return nil
		})
	}

	// The commit becomes visible only if CreateSlot asks about the writers a second time.
	polls := 0
	conn := f.ConnectWith(outboxtest.Hooks{Before: func(sql string) {
		if !strings.Contains(sql, "RowExclusiveLock") {
			return
		}

		if polls++; polls == 2 {
			if _, err := testenv.TryQuery(t.Context(), f.URL, endWaitSQL); err != nil {
				t.Error(err)
			}
		}
	}})

	producer := f.Connect()
	commitFirst := f.Begin(fmt.Sprintf(assignXIDSQL, "first"))

	created := make(chan error, 1)
	go func() { created <- createSlot(f, conn) }()

	await(fmt.Sprintf(isBlockerSQL, "first"))
	commitSecond := f.Begin(fmt.Sprintf(assignXIDSQL, "second"))
	commitFirst()
	await(fmt.Sprintf(isBlockerSQL, "second"))

	inserted := make(chan error, 1)
	go func() {
		_, err := producer.Exec(f.Context(), "SET synchronous_commit = on; "+outboxtest.InsertSQL(1))
		inserted <- err
	}()

	await(awaitsStandbySQL)
	commitSecond()
	must(t, <-created)

	f.Exec(endWaitSQL)
	must(t, <-inserted)

	// The row is requested, so it has indeed preceded the slot.
	f.ExpectIDs(outboxtest.Requested, f.EventIDs("true")...)
	expectEachRowOnce(t, f)
}
