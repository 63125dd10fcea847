package slot

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// Activity is a replication slot together with the forwarder processes that are connected for it. The
// forwarder that holds the slot is the leader, and standby forwarders wait to take over from it.
type Activity struct {
	// Slot is nil if it does not exist.
	Slot *Info

	// FlushedLSN is the end of the WAL that a WAL sender can read, as of Now on the server's clock.
	FlushedLSN pglogrepl.LSN
	Now        time.Time

	// Connections are ordered by name.
	Connections []Connection
}

// Connection is one of a forwarder's connections to the server.
type Connection struct {
	// Forwarder is the name of the process, as "host[pid]".
	Forwarder string
	Role      string

	// IsReplication marks a replication connection. A standby forwarder keeps one only while it
	// could take over.
	IsReplication bool `json:"is_replication"`
	HoldsSlot     bool `json:"holds_slot"`

	// Since is when its current command began. It is nil if the current role may not see that.
	Since *time.Time
}

// activitySQL takes the name of the slot ($1) and a prefix ($2). A forwarder's application_name is
// that prefix followed by its own name, which is how its connections are found.
const activitySQL = `
	WITH connection AS (
		SELECT substr(application_name, length($2::text) + 1) AS forwarder,
		       usename AS role,
		       pid IN (SELECT pid FROM pg_stat_get_wal_senders()) AS is_replication,
		       pid IN (SELECT active_pid FROM pg_replication_slots WHERE slot_name = $1) IS TRUE AS holds_slot,
		       query_start AS since
		FROM pg_stat_activity
		WHERE starts_with(application_name, $2::text)
	), slot (info, database, write_lsn) AS (` + slotSQL + `
	)
	SELECT (SELECT info FROM slot),
	       coalesce((SELECT write_lsn FROM slot), '0/0'),
	       current_database()::text,
	       (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END)::text,
	       clock_timestamp(),
	       (SELECT jsonb_agg(connection ORDER BY forwarder) FROM connection)`

// ReadActivity reads the activity of a slot in one statement.
func ReadActivity(ctx context.Context, conn *pg.Conn, name string) (Activity, error) {
	var (
		activity Activity
		writeLSN pglogrepl.LSN
		database string
	)

	row := conn.QueryRow(ctx, activitySQL, name, replication.ApplicationName(name, ""))
	if err := row.Scan(&activity.Slot, &writeLSN, &database, &activity.FlushedLSN, &activity.Now, &activity.Connections); err != nil {
		return Activity{}, fmt.Errorf("read slot %q: %w", name, err)
	}

	if activity.Slot != nil {
		activity.Slot.writeLSN = writeLSN
		activity.Slot.setForeign(database)
	}

	return activity, nil
}

// Leader returns the connection that holds the slot, or nil if no forwarder does.
func (a Activity) Leader() *Connection {
	for _, c := range a.Connections {
		if c.IsReplication && c.HoldsSlot {
			return &c
		}
	}

	return nil
}

// Standbys returns the names of the forwarders that could take over. The result is not nil.
func (a Activity) Standbys() []string {
	names := []string{}

	for _, c := range a.Connections {
		if c.IsReplication && !c.HoldsSlot {
			names = append(names, c.Forwarder)
		}
	}

	return names
}

// NotReady returns the names of the forwarders that are connected, but are neither the leader nor a standby, as
// during a NATS outage. The result is not nil.
func (a Activity) NotReady() []string {
	names := []string{}

	for _, c := range a.Connections {
		isReady := slices.ContainsFunc(a.Connections, func(other Connection) bool {
			return other.Forwarder == c.Forwarder && other.IsReplication
		})
		if !isReady {
			names = append(names, c.Forwarder)
		}
	}

	return slices.Compact(names)
}

// IsConnected reports whether a forwarder has any connection to the server.
func (a Activity) IsConnected(forwarder string) bool {
	return slices.ContainsFunc(a.Connections, func(c Connection) bool { return c.Forwarder == forwarder })
}
