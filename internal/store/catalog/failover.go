package catalog

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// FailoverState is what one server reveals about physical replication to a role without the
// privileges of pg_monitor. The check command reads it from each host, to tell whether the slot
// would survive a failover.
type FailoverState struct {
	InRecovery bool

	// Standbys is the number of standby servers that are connected to this server.
	Standbys int

	// PhysicalSlots lists the physical slots that are not in use by a backup tool. ActivePhysicalSlots lists
	// those that are in use by any program.
	PhysicalSlots       []string
	ActivePhysicalSlots []string

	// HasPatroni reports whether Patroni is connected to this server.
	HasPatroni bool

	// SynchronizedStandbySlots lists the slots in synchronized_standby_slots.
	SynchronizedStandbySlots []string

	// These are the settings of the same names, which a standby server needs to synchronize slots.
	SyncReplicationSlots bool
	HotStandbyFeedback   bool
	PrimarySlotName      string
}

// failoverStateSQL recognizes a physical WAL sender by its lack of a database. A backup tool takes a base backup, or
// writes WAL without replaying it. A role without pg_read_all_stats sees neither, and has only the tool's name.
const failoverStateSQL = `
	WITH standby AS (
		SELECT pid
		FROM pg_stat_replication sender
		JOIN pg_stat_activity USING (pid)
		WHERE datid IS NULL
		  AND sender.application_name NOT IN ('pg_basebackup', 'pg_receivewal')
		  AND sender.state IS DISTINCT FROM 'backup'
		  AND (write_lsn IS NULL OR replay_lsn IS NOT NULL)
	)
	SELECT pg_is_in_recovery() AS in_recovery,
	       (SELECT count(*) FROM standby) AS standbys,
	       ARRAY(SELECT slot_name::text
	             FROM pg_replication_slots
	             WHERE slot_type = 'physical' AND NOT temporary AND (NOT active OR active_pid IN (SELECT pid FROM standby))
	             ORDER BY 1) AS physical_slots,
	       ARRAY(SELECT slot_name::text
	             FROM pg_replication_slots
	             WHERE slot_type = 'physical' AND NOT temporary AND active
	             ORDER BY 1) AS active_physical_slots,
	       EXISTS (SELECT FROM pg_stat_activity WHERE application_name LIKE 'Patroni%') AS has_patroni,
	       array_remove(regexp_split_to_array(
	           lower(coalesce(current_setting('synchronized_standby_slots', true), '')), '[", ]+'), '')
	           AS synchronized_standby_slots,
	       coalesce(current_setting('sync_replication_slots', true)::boolean, false) AS sync_replication_slots,
	       current_setting('hot_standby_feedback')::boolean AS hot_standby_feedback,
	       current_setting('primary_slot_name') AS primary_slot_name`

// ReadFailoverState describes the server that conn is connected to, whether primary or standby.
func ReadFailoverState(ctx context.Context, conn *pg.Conn) (FailoverState, error) {
	return queryOne[FailoverState](ctx, conn, "read standby servers", failoverStateSQL)
}
