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

	// Standbys is the number of physical replication connections to this server.
	Standbys int

	// PhysicalSlots lists all physical slots, and ActivePhysicalSlots those that are in use.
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

// failoverStateSQL recognizes a physical WAL sender by its lack of a database.
const failoverStateSQL = `
	SELECT pg_is_in_recovery() AS in_recovery,
	       (SELECT count(*) FROM pg_stat_replication JOIN pg_stat_activity USING (pid) WHERE datid IS NULL) AS standbys,
	       ARRAY(SELECT slot_name::text
	             FROM pg_replication_slots
	             WHERE slot_type = 'physical' AND NOT temporary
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
