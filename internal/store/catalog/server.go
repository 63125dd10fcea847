package catalog

import (
	"context"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Provider is a managed PostgreSQL service, whose customers have no superuser. It is empty for any
// other server.
type Provider string

// The providers that serverSQL recognizes by their administrative roles.
const (
	ProviderRDS      Provider = "rds"
	ProviderCloudSQL Provider = "cloudsql"
	ProviderAzure    Provider = "azure"
	ProviderSupabase Provider = "supabase"
	ProviderNeon     Provider = "neon"
)

// ForwarderRole is the name that is suggested for the forwarder's own role.
const ForwarderRole = "outbox_cdc"

// Server describes the PostgreSQL server and the current session.
type Server struct {
	// Version is the full version, such as "15.18 (Debian)", and MajorVersion its first number.
	Version      string
	MajorVersion int

	SystemIdentifier string

	// InRecovery is set on a standby server, where Timeline is 0.
	InRecovery bool
	Timeline   uint32

	Database         string
	Role             string
	WALLevel         string
	SyncStandbyNames string

	// CanReplicate reports whether Role may use replication slots.
	CanReplicate bool

	// LoginRole differs from Role if the setting "role" is in effect. The server admits a replication connection
	// before it applies that setting, and IsLoginDenied means that it would refuse LoginRole.
	LoginRole     string
	IsLoginDenied bool

	// CanCreateTemporary reports whether Role may create temporary tables in Database.
	CanCreateTemporary bool

	// MaxSlots and MaxSenders are max_replication_slots and max_wal_senders.
	MaxSlots   int
	MaxSenders int

	Provider Provider

	// HasForwarderRole reports whether the role that setup suggests, outbox_cdc, exists.
	HasForwarderRole bool

	// StartedAt and Now are on the server's clock.
	StartedAt time.Time
	Now       time.Time
}

// serverSQL calls no function that reads the WAL, because Amazon Aurora refuses those until logical replication
// is enabled. On Amazon RDS, a role replaces the REPLICATION attribute.
const serverSQL = `
	SELECT current_setting('server_version') AS version,
	       current_setting('server_version_num')::int / 10000 AS major_version,
	       system_identifier::text,
	       pg_is_in_recovery() AS in_recovery,
	       CASE WHEN pg_is_in_recovery() THEN 0 ELSE ` + statedb.TimelineSQL + ` END AS timeline,
	       current_database() AS database,
	       current_user AS role,
	       current_setting('wal_level') AS wal_level,
	       current_setting('synchronous_standby_names') AS sync_standby_names,
	       EXISTS (SELECT FROM pg_roles
	               WHERE (rolname = current_user AND (rolreplication OR rolsuper))
	                  OR (rolname = 'rds_replication' AND pg_has_role(oid, 'USAGE'))) AS can_replicate,
	       session_user AS login_role,
	       NOT EXISTS (SELECT FROM pg_roles
	                   WHERE (rolname = session_user AND (rolreplication OR rolsuper))
	                      OR (rolname = 'rds_replication' AND pg_has_role(session_user, oid, 'USAGE'))) AS is_login_denied,
	       has_database_privilege(current_database(), 'TEMPORARY') AS can_create_temporary,
	       current_setting('max_replication_slots')::int AS max_slots,
	       current_setting('max_wal_senders')::int AS max_senders,
	       CASE WHEN to_regrole('rds_replication') IS NOT NULL THEN 'rds'
	            WHEN to_regrole('cloudsqlsuperuser') IS NOT NULL THEN 'cloudsql'
	            WHEN to_regrole('azure_pg_admin') IS NOT NULL THEN 'azure'
	            WHEN to_regrole('supabase_admin') IS NOT NULL THEN 'supabase'
	            WHEN to_regrole('neon_superuser') IS NOT NULL THEN 'neon'
	            ELSE ''
	       END AS provider,
	       to_regrole('outbox_cdc') IS NOT NULL AS has_forwarder_role,
	       pg_postmaster_start_time() AS started_at,
	       clock_timestamp() AS now
	FROM pg_control_system()`

// ReadServer describes the server that conn is connected to.
func ReadServer(ctx context.Context, conn *pg.Conn) (Server, error) {
	return queryOne[Server](ctx, conn, "read server settings", serverSQL)
}

const recoveredLSNSQL = `SELECT coalesce(pg_last_wal_replay_lsn(), '0/0')::text`

// ReadRecoveredLSN returns where the last crash recovery or promotion ended. The result is zero after a normal
// start, and if the server refuses to tell, as Amazon Aurora may. conn must not be in a transaction.
func ReadRecoveredLSN(ctx context.Context, conn *pg.Conn) (pglogrepl.LSN, error) {
	lsn, err := pg.QueryValue[pglogrepl.LSN](ctx, conn, "read the end of the last recovery", recoveredLSNSQL)
	if err != nil && !fault.IsTransient(err) {
		return 0, nil
	}

	return lsn, err
}

// ReplicationLimits are the settings that restrict replication.
type ReplicationLimits struct {
	FreeSlots   int
	FreeSenders int

	// LimitsSlotWAL reports whether max_slot_wal_keep_size is set.
	LimitsSlotWAL bool

	// IdleSlotTimeout is idle_replication_slot_timeout, or empty if idle slots never expire.
	IdleSlotTimeout string
}

const replicationLimitsSQL = `
	SELECT current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots) AS free_slots,
	       current_setting('max_wal_senders')::int - (SELECT count(*) FROM pg_stat_get_wal_senders()) AS free_senders,
	       current_setting('max_slot_wal_keep_size') <> '-1' AS limits_slot_wal,
	       coalesce(nullif(current_setting('idle_replication_slot_timeout', true), '0'), '') AS idle_slot_timeout`

// ReadReplicationLimits returns the limits of the server.
func ReadReplicationLimits(ctx context.Context, conn *pg.Conn) (ReplicationLimits, error) {
	return queryOne[ReplicationLimits](ctx, conn, "read replication settings", replicationLimitsSQL)
}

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
