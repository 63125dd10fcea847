package catalog

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
)

// OutputPlugin is the output plugin of every slot that the forwarder reads.
const OutputPlugin = "pgoutput"

// Slot is a row of pg_replication_slots. A pointer is nil if its column is NULL.
type Slot struct {
	Name   string `json:"name"`
	Exists bool   `json:"exists"`

	// Plugin and Database are nil for a physical slot.
	Plugin   *string `json:"plugin"`
	Database *string `json:"database"`

	Temporary         bool    `json:"temporary"`
	TwoPhase          bool    `json:"two_phase"`
	Active            bool    `json:"active"`
	ActivePID         *int32  `json:"active_pid"`
	RestartLSN        *string `json:"restart_lsn"`
	ConfirmedFlushLSN *string `json:"confirmed_flush_lsn"`
	WALStatus         *string `json:"wal_status"`

	// SafeWALSize is the number of bytes of WAL that can be written before the slot may be lost.
	SafeWALSize *int64 `json:"safe_wal_size"`

	// These fields are nil before PostgreSQL 17.
	Failover           *bool   `json:"failover"`
	Synced             *bool   `json:"synced"`
	InvalidationReason *string `json:"invalidation_reason"`

	// LagBytes is the size of the WAL after ConfirmedFlushLSN.
	LagBytes *int64 `json:"lag_bytes"`

	// RetainedBytes is the size of the WAL that the slot keeps on the server's disk.
	RetainedBytes *int64 `json:"retained_bytes"`
}

// Lost reports whether the server has invalidated the slot.
func (s *Slot) Lost() bool {
	isInvalidated := hasValue(s.WALStatus, "lost") || s.InvalidationReason != nil
	retainsNoWAL := s.Plugin != nil && s.RestartLSN == nil

	return isInvalidated || retainsNoWAL
}

// Unreserved reports whether the next checkpoint may remove WAL that the slot needs.
func (s *Slot) Unreserved() bool {
	return hasValue(s.WALStatus, "unreserved")
}

// FailoverDisabled reports whether the server supports failover slots and this is not one.
func (s *Slot) FailoverDisabled() bool {
	return hasValue(s.Failover, false)
}

// CanServe reports whether the slot is of the kind that an outbox in the database uses.
func (s *Slot) CanServe(database string) bool {
	return hasValue(s.Plugin, OutputPlugin) && hasValue(s.Database, database) && !s.Temporary
}

func hasValue[T comparable](nullable *T, value T) bool {
	return nullable != nil && *nullable == value
}

// slotSQL returns JSON because the columns of the view depend on the server's version.
const slotSQL = `
	WITH wal AS (
		SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END AS end_lsn
	)
	SELECT to_jsonb(slot) || jsonb_build_object(
		'name', slot_name,
		'exists', true,
		'lag_bytes', pg_wal_lsn_diff(end_lsn, confirmed_flush_lsn)::bigint,
		'retained_bytes', pg_wal_lsn_diff(end_lsn, restart_lsn)::bigint)
	FROM pg_replication_slots slot, wal
	WHERE slot_name = $1`

// ReadSlot returns a replication slot, or nil if it does not exist.
func ReadSlot(ctx context.Context, conn *pgx.Conn, name string) (*Slot, error) {
	var slot Slot

	err := conn.QueryRow(ctx, slotSQL, name).Scan(&slot)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read slot %q: %w", name, err)
	}

	return &slot, nil
}
