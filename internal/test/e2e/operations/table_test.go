//go:build soak

package operations

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// operation is something that happens to an outbox in production. It leaves PostgreSQL running.
type operation struct {
	name  string
	apply func(*site)

	// cannotRunDuring lists the outages that are ended first.
	cannotRunDuring []outageKind
}

var (
	needsNATS       = []outageKind{natsDown}
	needsLocks      = []outageKind{transactionOpen}
	needsBoth       = []outageKind{natsDown, transactionOpen}
	needsForwarders = []outageKind{forwardersDown}
	needsEverything = []outageKind{forwardersDown, natsDown, transactionOpen}
)

var (
	poisonOperation              = operation{"write a poison event", (*site).writePoison, nil}
	synchronousFailoverOperation = operation{"fail over to a disconnected synchronous standby", (*site).failOverSynchronously, nil}
)

// messageLosses are the operations of which every seed has at least one.
var messageLosses = []operation{
	{"restore a backup of a former stream", (*site).restoreFormerStream, needsEverything},
	{"restore a backup of the stream", (*site).restoreEarlierStream, needsBoth},
	{"erase an event", (*site).eraseSomeEvent, needsNATS},
}

// nonstandardOperations are failures that the requirements of the standard setup rule out, and the loss of all rows.
// Only the other setups draw them.
var nonstandardOperations = []operation{
	{"fail over to a lagging standby", (*site).failOverWithLag, nil},
	{"roll back the streams", (*site).rollBackStreams, needsNATS},
	{"recreate the table", (*site).recreateTable, needsLocks},
}

// standardOperations are what a failover and a power failure amount to in the standard setup.
var standardOperations = []operation{
	synchronousFailoverOperation,
	{"kill all NATS servers", (*site).killAllNATS, needsNATS},
}

// operations are drawn in every setup. Adding one changes what each seed draws.
var operations = slices.Concat(messageLosses, []operation{
	{"restart the forwarders in turn", (*site).restartForwarders, needsForwarders},
	{"kill the leader", (*site).killLeader, needsForwarders},
	{"kill the forwarders", func(s *site) { s.endForwarders(syscall.SIGKILL) }, needsForwarders},
	{"stop the forwarders", func(s *site) { s.endForwarders(syscall.SIGTERM) }, needsForwarders},

	{"restart PostgreSQL", func(s *site) { s.restartPostgres(devstack.StopFast) }, nil},
	{"crash PostgreSQL", func(s *site) { s.restartPostgres(devstack.StopImmediate) }, nil},
	{"switch over", (*site).switchOver, nil},
	{"switch over and back", (*site).switchOverAndBack, nil},
	{"fail over from a frozen primary", (*site).failOverFromFrozen, nil},
	{"promote the standby while the primary keeps running", (*site).promoteBesidePrimary, nil},
	{"restore a dump in place", (*site).restoreDump, needsLocks},
	{"restore a base backup", func(s *site) { s.restoreBaseBackup(s.produce) }, needsLocks},
	{"restore a base backup from before a switchover", func(s *site) { s.restoreBaseBackup(s.switchOver) }, needsLocks},

	{"drop the slot", (*site).dropSlot, nil},
	{"advance the slot", (*site).advanceSlot, nil},
	{"invalidate the slots", (*site).invalidateSlots, needsLocks},

	{"change the publication and change it back", (*site).suspendPublication, needsLocks},
	{"remove the table from the publication", (*site).unpublishTable, needsLocks},
	{"drop the publication", (*site).dropPublication, needsLocks},

	{"rename the table", (*site).renameTable, needsLocks},
	{"rebuild the table", (*site).rebuildTable, needsLocks},
	{"add a column", (*site).addColumn, needsLocks},
	{"rename a column", (*site).renameColumn, needsLocks},

	{"stop NATS", (*site).stopNATS, needsNATS},
	{"kill NATS", (*site).killNATS, needsNATS},
	{"restart the NATS servers in turn", (*site).restartNATS, needsNATS},
	{"purge the stream", (*site).purgeStream, needsNATS},
	{"delete messages, and restore their events", (*site).deleteAndRestoreMessages, needsEverything},
	{"recreate the stream", (*site).replaceStream, needsNATS},
	{"delete the stream", (*site).deleteStream, needsNATS},

	poisonOperation,
	{"keep a transaction open", (*site).keepTransactionOpen, nil},

	{"prune", (*site).prune, needsBoth},
	{"replay", (*site).replay, nil},
	{"update the subject", (*site).updateSubject, nil},
	{"add an outbox on the same table", (*site).addOutboxOnSameTable, needsBoth},
	{"add an outbox on the other program's publication", (*site).addOutboxOnPublication, needsBoth},
	{"uninstall an outbox", (*site).uninstallOutbox, needsBoth},
})

func (s *site) restartForwarders() {
	for _, f := range s.orders.forwarders {
		f.Signal(syscall.SIGTERM)
		f.Wait(2 * testenv.Timeout)
		s.orders.startForwarders()
		s.produce()
	}
}

func (s *site) killLeader() {
	for _, f := range s.orders.forwarders {
		if f.LastState() == "streaming" {
			f.Kill()
		}
	}

	s.orders.startForwarders()
}

func (s *site) endForwarders(signal syscall.Signal) {
	s.signalForwarders(signal)

	for _, f := range s.orders.forwarders {
		f.Wait(2 * testenv.Timeout)
	}

	s.beginOutage(forwardersDown, s.orders.startForwarders)
}

// stopAllForwarders includes the bystander's.
func (s *site) stopAllForwarders() {
	for _, p := range s.pipelines() {
		for _, f := range p.forwarders {
			f.Signal(syscall.SIGTERM)
			f.Wait(2 * testenv.Timeout)
		}
	}
}

func (s *site) signalForwarders(signal syscall.Signal) {
	for _, f := range s.orders.forwarders {
		f.Signal(signal)
	}
}

// whileFrozen runs a function while the forwarders are too slow to react.
func (s *site) whileFrozen(do func()) {
	s.signalForwarders(syscall.SIGSTOP)
	defer s.signalForwarders(syscall.SIGCONT)

	do()
}

func (s *site) restartPostgres(mode devstack.StopMode) {
	e2e.StopServer(s.t, s.Primary, mode)
	e2e.StartServer(s.t, s.Primary)
}

// switchOver leaves the logical slots of the former primary behind, as stale ones.
func (s *site) switchOver() {
	s.WaitReplayed()
	e2e.StopServer(s.t, s.Primary, devstack.StopFast)
	s.Promote()

	e2e.Command(s.t, "rm", "-rf", filepath.Join(s.Standby.DataDir(), "pg_replslot", "standby"))
	s.AttachStandby()
	s.resubscribe()
}

func (s *site) switchOverAndBack() {
	s.switchOver()
	s.produce()
	s.switchOver()
}

func (s *site) failOverWithLag() {
	var lastReplicated int

	s.producer.paused(func() {
		s.WaitReplayed()
		s.Link.Cut()
		lastReplicated = s.producer.lastCommit()
	})

	s.produce()

	s.producer.paused(func() {
		e2e.StopServer(s.t, s.Primary, devstack.StopImmediate)
		s.producer.undoAfter(lastReplicated)
	})

	s.Promote()
	s.rebuildStandby()
}

// failOverSynchronously loses the commits that have not waited for the standby server. The forwarders can read them
// from the WAL and from the table, but must not publish them.
func (s *site) failOverSynchronously() {
	const unreplicatedEvents = 5

	conn := s.Connect()
	e2e.ExecInSession(s.t, conn, "SET synchronous_commit = local")

	s.producer.paused(func() {
		s.WaitReplayed()
		s.Link.Cut()

		for _, p := range s.pipelines() {
			for range unreplicatedEvents {
				p.mustCommitEvent(conn, "placed", 0).fate = unreplicated
			}
		}

		if waited := s.orders.try("outbox-cdc wait --timeout 3s"); waited.exitCode == e2e.ExitOK {
			s.failf("wait succeeds, although the standby server does not have the newest events")
		}

		e2e.StopServer(s.t, s.Primary, devstack.StopImmediate)
	})

	s.Promote()
	s.rebuildStandby()
}

// failOverFromFrozen leaves the former primary frozen until the forwarders have had time to give up on it.
func (s *site) failOverFromFrozen() {
	s.producer.paused(func() {
		s.WaitReplayed()
		thaw := s.Primary.Freeze(s.t)
		s.Promote()

		s.waitForForwardersToMove()

		thaw()
		e2e.StopServer(s.t, s.Standby, devstack.StopImmediate)
	})

	s.rebuildStandby()
}

// waitForForwardersToMove waits until a forwarder has connected to the new primary. That of the
// bystander is always running.
func (s *site) waitForForwardersToMove() {
	const isConnectedSQL = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE application_name LIKE 'outbox-cdc % %[%]')"

	testenv.Eventually(s.t, 2*testenv.Timeout, func() error {
		if testenv.Query(s.t, s.Primary.URL("postgres"), isConnectedSQL)[0] != "t" {
			return errors.New("no forwarder has connected to the new primary")
		}

		return nil
	})
}

// promoteBesidePrimary fences the former primary only after the commands have reported it.
func (s *site) promoteBesidePrimary() {
	s.producer.paused(func() {
		s.WaitReplayed()
		s.Promote()

		s.orders.WaitVerdict("two-primaries", e2e.ExitOperator)
		e2e.StopServer(s.t, s.Standby, devstack.StopImmediate)
	})

	s.rebuildStandby()
}

// rebuildStandby makes the stopped former primary a standby of the new one.
func (s *site) rebuildStandby() {
	e2e.BaseBackup(s.t, s.Primary, s.Standby)
	s.Follow()
	s.resubscribe()
}

// resubscribe gives the other program a new slot. Creating one would wait for an open transaction.
func (s *site) resubscribe() {
	s.endOutages(transactionOpen)
	s.subscriber.resubscribe()
}

func (s *site) restoreDump() {
	var (
		restore    func()
		lastDumped int
	)

	s.producer.paused(func() {
		restore = e2e.DumpInPlace(s.Outbox, s.Primary, "--clean", "--if-exists", "--single-transaction")
		lastDumped = s.producer.lastCommit()
	})

	s.produce()

	// The application is down during a restore, and so are its forwarders.
	s.producer.paused(func() {
		s.stopAllForwarders()

		// pg_restore cannot drop the constraints that a partition has inherited.
		if s.orders.setup.isPartitioned {
			s.Exec("DROP TABLE " + s.Table)
		}

		restore()
		s.producer.undoAfter(lastDumped)
	})

	s.resubscribe()
	s.refunds.startForwarders()
	s.beginOutage(forwardersDown, s.orders.startForwarders)
}

// restoreBaseBackup takes a backup, lets something happen, and then starts the backup on its own timeline.
func (s *site) restoreBaseBackup(meanwhile func()) {
	backup := testenv.CopyPostgres(s.t, nil)

	var lastBackedUp int

	s.producer.paused(func() {
		e2e.BaseBackup(s.t, s.Primary, backup)
		lastBackedUp = s.producer.lastCommit()
	})

	meanwhile()
	s.produce()

	// After another operation, the events may not be published in time, which is a case too.
	s.orders.shell("outbox-cdc wait --timeout 5s")

	s.producer.paused(func() {
		e2e.StopServer(s.t, s.Primary, devstack.StopImmediate)
		e2e.StopServer(s.t, s.Standby, devstack.StopImmediate)

		e2e.Command(s.t, "rm", "-rf", s.Primary.DataDir())
		e2e.Command(s.t, "mv", backup.DataDir(), s.Primary.DataDir())

		e2e.StartServer(s.t, s.Primary)
		s.producer.undoAfter(lastBackedUp)
	})

	e2e.BaseBackup(s.t, s.Primary, s.Standby)
	s.Follow()
	s.resubscribe()
}

// missRows runs a statement on the slot, if that exists, after some events that the forwarders have not read.
func (s *site) missRows(sql string) {
	const releaseSQL = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1"

	s.whileFrozen(func() {
		s.Query(releaseSQL, s.Slot)
		s.produce()

		testenv.Eventually(s.t, testenv.Timeout, func() error {
			s.Query(releaseSQL, s.Slot)
			_, err := testenv.TryQuery(s.t.Context(), s.DatabaseURL, sql, s.Slot)

			return err
		})
	})
}

func (s *site) dropSlot() {
	s.missRows("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1")
}

func (s *site) advanceSlot() {
	s.missRows(`
		SELECT pg_replication_slot_advance(slot_name, pg_current_wal_flush_lsn())
		FROM pg_replication_slots
		WHERE slot_name = $1 AND wal_status IN ('reserved', 'extended')`)
}

// invalidateSlots writes more WAL than the slots may retain. That affects the bystanders too.
func (s *site) invalidateSlots() {
	const segmentsBeyondKeepSize = 6

	s.Exec("ALTER SYSTEM SET max_slot_wal_keep_size = '16MB'")
	s.Primary.Reload(s.t)

	s.whileFrozen(func() {
		s.produce()
		s.AdvanceWALSegments(segmentsBeyondKeepSize)
		s.WaitReplayed()

		// The checkpoint would wait for a WAL sender that cannot tell its frozen client why it exits.
		s.Query("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1", s.Slot)
		s.Exec("CHECKPOINT")
	})

	s.Exec("ALTER SYSTEM RESET max_slot_wal_keep_size")
	s.Primary.Reload(s.t)
	s.resubscribe()
}

// alterPublication tolerates that an earlier operation has dropped the publication, or taken the table out of it.
func (s *site) alterPublication(action string) {
	s.Exec(fmt.Sprintf("DO $$ BEGIN ALTER PUBLICATION %s %s; EXCEPTION WHEN undefined_object THEN END $$", s.Slot, action))
}

func (s *site) suspendPublication() {
	s.alterPublication("SET (publish = '')")
	s.produce()
	s.alterPublication("SET (publish = 'insert')")
}

func (s *site) unpublishTable() {
	s.alterPublication("DROP TABLE " + s.Table)
}

func (s *site) dropPublication() {
	s.Exec("DROP PUBLICATION " + s.Slot)
}

func (s *site) renameTable() {
	s.renameTableTo(testenv.UniqueName("events"))
	s.thisRound.isTableRenamed = true
}

func (s *site) renameTableTo(name string) {
	s.producer.paused(func() {
		s.Exec("ALTER TABLE " + s.Table + " RENAME TO " + name)
		s.Table = "public." + name
	})
}

// completeRename follows the hints if the table has just been renamed.
func (s *site) completeRename() {
	if !s.thisRound.isTableRenamed {
		return
	}

	s.takePrecaution(byRenamedTable)
	s.endOutages(needsEverything...)
	s.getToGreen()
}

// rebuildTable copies the rows to a new table, as a migration does that changes its layout.
func (s *site) rebuildTable() {
	s.completeRename()

	fill := "INSERT INTO successor OVERRIDING SYSTEM VALUE SELECT * FROM " + s.Table

	if column := s.orders.setup.sequenceColumn; column != "" {
		const continueSequenceSQL = "; SELECT setval(pg_get_serial_sequence('successor', '%s'), nextval(pg_get_serial_sequence('%s', '%[1]s')))"

		fill += fmt.Sprintf(continueSequenceSQL, column, s.Table)
	}

	s.producer.paused(func() { s.replaceTable(fill) })
}

// recreateTable starts over with an empty table and a new sequence.
func (s *site) recreateTable() {
	s.completeRename()

	s.orders.mayReportUnnamedLoss = byEmptiedTable
	s.orders.notePrunedRows()

	s.producer.paused(func() {
		s.replaceTable("")

		for _, entry := range s.orders.journal {
			entry.isRowDeleted = true
			entry.isForgotten = s.orders.setup.sequenceColumn == "event_id"
		}
	})
}

func (s *site) replaceTable(fillSQL string) {
	create := "CREATE TABLE successor (LIKE " + s.Table + " INCLUDING ALL)"
	if s.orders.setup.isPartitioned {
		create += " PARTITION BY RANGE (occurred_at);" + createPartitionsSQL("successor")
	}

	statements := []string{
		"LOCK TABLE " + s.Table,
		create,
		fillSQL,
		"DROP TABLE " + s.Table,
		"ALTER TABLE successor RENAME TO " + strings.TrimPrefix(s.Table, "public."),
	}

	s.Exec("BEGIN;" + strings.Join(statements, ";") + "; COMMIT")
	s.thisRound.replacedTable = s.Table
}

func (s *site) addColumn() {
	s.Exec("ALTER TABLE " + s.Table + " ADD COLUMN " + testenv.UniqueName("note") + " text DEFAULT 'none'")
}

func (s *site) renameColumn() {
	name := testenv.UniqueName("content")

	s.producer.paused(func() {
		s.Exec("ALTER TABLE " + s.Table + " RENAME " + s.orders.payloadColumn + " TO " + name)
		s.orders.payloadColumn = name
	})
}

// beyondMaxPayload is a number of bytes that makes an event too large to be published.
const beyondMaxPayload = 1 << 21

func (s *site) writePoison() {
	conn := s.Connect()

	s.producer.paused(func() { s.orders.mustCommitEvent(conn, "placed", beyondMaxPayload).isPoison = true })
}

func (s *site) keepTransactionOpen() {
	conn := s.Connect()

	s.producer.paused(func() {
		entry, tx, err := s.orders.beginEvent(s.t.Context(), conn, "placed", 0)
		if err != nil {
			s.t.Fatal(err)
		}

		s.beginOutage(transactionOpen, func() {
			// If PostgreSQL has restarted, the event stays in doubt.
			s.producer.paused(func() { _ = s.producer.commitEvent(s.t.Context(), entry, tx) })
		})
	})
}

// prune keeps rows for as short a time as it can, so that there is something to delete.
func (s *site) prune() {
	s.orders.try("outbox-cdc prune --retention 1s")
}

const replayedAggregate = "1"

func (s *site) replay() {
	s.orders.try("outbox-cdc replay --aggregate order/" + replayedAggregate + " --yes")

	for _, entry := range s.orders.entries() {
		if entry.aggregateID() == replayedAggregate {
			entry.isReplayed = true
		}
	}
}

func (s *site) updateSubject() {
	s.isSubjectUpdated = true
	s.orders.try(fmt.Sprintf("outbox-cdc setup --update --subject '%s.{aggregate_type}.%s'", s.Stream, testenv.UniqueName("v")))
}

// addOutboxOnSameTable attempts what setup refuses, which must leave the first outbox unharmed.
func (s *site) addOutboxOnSameTable() {
	columns := fmt.Sprintf("event_id=%s,payload=%s", s.orders.idColumn, s.orders.payloadColumn)

	s.addOutbox(testenv.UniqueName("copy"), "--table "+s.Table+" --columns "+columns)
}

// addOutboxOnPublication adds an outbox that finds the other program's publication under its own name.
func (s *site) addOutboxOnPublication() {
	s.addOutbox(subscriberName, "--table "+subscriberName)
}

func (s *site) addOutbox(slot, flags string) {
	result := s.orders.try("outbox-cdc setup --backfill none --slot " + slot + " " + flags)

	if result.exitCode == e2e.ExitOK && !slices.Contains(s.addedSlots, slot) {
		s.addedSlots = append(s.addedSlots, slot)
	}
}

// uninstallOutbox removes the outboxes that were added, or else one that it adds first.
func (s *site) uninstallOutbox() {
	if len(s.addedSlots) == 0 {
		s.addOutboxOnPublication()
	}

	for _, slot := range s.addedSlots {
		if result := s.orders.try("outbox-cdc uninstall --accept --yes --slot " + slot); result.exitCode != e2e.ExitOK {
			s.failf("outbox %s cannot be uninstalled", slot)
		}
	}

	s.addedSlots = nil
}
