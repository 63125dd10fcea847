package repair

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const holdRepairLockSQL = "SELECT pg_advisory_lock(hashtext('outbox-cdc recover'), hashtext('{slot}'))"

// block runs a script as a new role without privileges, and leaves its session open. It returns how a message names that session.
func block(o *e2e.Outbox, script string) (name string) {
	o.TB.Helper()

	role := testenv.UniqueName("stranger")
	o.Exec("CREATE ROLE " + role + " LOGIN")

	conn := testenv.Connect(o.TB, testenv.WithUser(o.TB, o.DatabaseURL, role, ""))
	e2e.ExecInSession(o.TB, conn, strings.ReplaceAll(script, "{slot}", o.Slot))

	return fmt.Sprintf("PID %d, role %s", conn.PgConn().PID(), role)
}

// endBlocker waits until the log and status name a blocker, and then follows the hint of status.
func endBlocker(o *e2e.Outbox, f *e2e.Forwarder, name string) {
	o.TB.Helper()

	type report struct {
		Verdict struct {
			Detail string
			Next   struct{ Command string }
		}
	}

	f.WaitLine(name, testenv.Timeout)

	var got report

	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		if o.Run("status").Wait(testenv.Timeout) == e2e.ExitOK {
			return fmt.Errorf("status is green in spite of %s", name)
		}

		if got = e2e.DocumentOf[report](o, e2e.ExitOperator, "status"); !strings.Contains(got.Verdict.Detail, name) {
			return fmt.Errorf("status does not name %s: %s", name, got.Verdict.Detail)
		}

		return nil
	})

	o.Exec(got.Verdict.Next.Command)
}

func TestWhateverDelaysANewSlotIsNamed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, script := range map[string]string{
		"advisory lock":     holdRepairLockSQL,
		"transaction":       "BEGIN; SELECT pg_current_xact_id()",
		"lock on the table": "BEGIN; PREPARE unused AS DELETE FROM outbox",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			// On the shared server, the open transaction would block other tests from creating slots.
			o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
			f := o.StartWithEvents(3)

			blocker := block(o, script)
			o.DropSlot()
			o.Insert("later", 2)

			endBlocker(o, f, blocker)
			o.ExpectAll()
			o.WaitVerdict("delivering", e2e.ExitOK)
		})
	}
}

func TestWaitOutlastsASlowReplacementOfTheSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartWithEvents(3)

	blocker := block(o, holdRepairLockSQL)
	o.DropSlot()
	o.Insert("later", 2)

	patient := o.Run("wait", "--timeout", "1h")

	// This timeout is longer than wait would give a forwarder that is not connected.
	e2e.ExpectError(t, o.Run("wait", "--timeout", "10s"), e2e.ExitFailed, blocker, "pg_terminate_backend")

	endBlocker(o, f, blocker)
	patient.WaitExit(e2e.ExitOK, testenv.Timeout)
}

func TestWaitGivesUpOnAForwarderThatNeedsAnOperator(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const occupySlotsSQL = `SELECT pg_create_physical_replication_slot('other_' || n) FROM generate_series(1, 3) n`

	o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, map[string]string{"max_replication_slots": "4"}), testenv.SharedNATS(t))
	f := o.StartWithEvents(3)

	o.Exec(occupySlotsSQL)
	o.DropSlot()
	f.WaitFailed()

	e2e.ExpectError(t, o.Run("wait", "--timeout", "1h"), e2e.ExitOperator, "does not exist", "outbox-cdc recover")
}

func TestDelayedRepairOfSkippedRowsIsNotGreen(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("a", 3)
	e2e.SkipByAdvancingSlot(o)

	blocker := block(o, holdRepairLockSQL)
	endBlocker(o, o.Start(), blocker)

	o.ExpectAll()
	o.WaitVerdict("delivering", e2e.ExitOK)
}

func TestPreparedTransactionThatDelaysANewSlotIsNamed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, map[string]string{"max_prepared_transactions": "1"})
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	f := o.StartWithEvents(3)

	block(o, "BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'abandoned'")
	o.DropSlot()
	o.Insert("later", 2)

	endBlocker(o, f, "role stranger_")
	o.ExpectAll()
}
