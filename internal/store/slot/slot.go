package slot

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// OutputPlugin is the output plugin of every slot that the forwarder reads.
const OutputPlugin = "pgoutput"

// Info is a row of pg_replication_slots. A pointer is nil if its column is NULL.
type Info struct {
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

	// isForeign means that the slot is not of the kind that an outbox in this database uses.
	isForeign bool

	// writeLSN is what the forwarder that holds the slot has processed, or zero if that is unknown.
	writeLSN pglogrepl.LSN
}

// Health says whether a forwarder can stream from a slot. A slot that looks usable may still turn out
// to be unreadable; see [IsUnreadable].
type Health uint8

const (
	// Usable means that nothing in the catalog speaks against the slot.
	Usable Health = iota

	// Missing means that there is no slot of that name.
	Missing

	// Foreign means that the name is taken by something else, which must never be read or dropped.
	Foreign

	// TwoPhase means that the slot would deliver transactions that are prepared but not committed.
	TwoPhase

	// Lost means that the server has invalidated the slot.
	Lost
)

// NeedsReplacement reports whether delivery requires a new slot.
func (h Health) NeedsReplacement() bool {
	return h != Usable && h != Foreign
}

// Health checks the slot, which is nil if it does not exist.
func (s *Info) Health() Health {
	switch {
	case s == nil:
		return Missing
	case s.isForeign:
		return Foreign
	case s.TwoPhase:
		return TwoPhase
	case s.isInvalidated():
		return Lost
	default:
		return Usable
	}
}

func (s *Info) isInvalidated() bool {
	retainsNoWAL := s.Plugin != nil && s.RestartLSN == nil

	return retainsNoWAL || hasValue(s.WALStatus, "lost") || s.InvalidationReason != nil
}

// Fault returns the health of an outbox's slot as an error, or nil if it is usable.
func (s *Info) Fault(outbox definition.Outbox) error {
	name := outbox.Slot

	switch s.Health() {
	case Missing:
		return newError(outbox, fault.CodeSlotMissing, "slot "+name+" does not exist", nil)

	case Foreign:
		return fault.NewOperator(fault.CodeSlotForeign, s.describeForeign(), "", nil)

	case TwoPhase:
		message := "slot " + name + " has two_phase enabled, which the forwarder does not support"

		return newError(outbox, fault.CodeSlotTwoPhase, message, nil)

	case Lost:
		reason := "wal_removed"
		if s.InvalidationReason != nil {
			reason = *s.InvalidationReason
		}

		message := fmt.Sprintf("slot %s is lost (%s): the server no longer retains its WAL", name, reason)

		return newError(outbox, fault.CodeSlotLost, message, nil)

	default:
		return nil
	}
}

// ConfirmedLSN returns ConfirmedFlushLSN, or zero for a slot that has none, such as a physical one.
func (s *Info) ConfirmedLSN() pglogrepl.LSN {
	if s.ConfirmedFlushLSN == nil {
		return 0
	}

	lsn, _ := pglogrepl.ParseLSN(*s.ConfirmedFlushLSN) // The server has formatted it.

	return lsn
}

// ProcessedLSN returns an LSN before which the slot has nothing left to deliver. It is ahead of the confirmed
// one while a synchronous standby server is behind, provided that the role has the privileges of
// pg_read_all_stats.
func (s *Info) ProcessedLSN() pglogrepl.LSN {
	return max(s.ConfirmedLSN(), s.writeLSN)
}

// Unreserved reports whether the next checkpoint may remove WAL that the slot needs.
func (s *Info) Unreserved() bool {
	return hasValue(s.WALStatus, "unreserved")
}

// FailoverDisabled reports whether the server supports failover slots and this is not one.
func (s *Info) FailoverDisabled() bool {
	return hasValue(s.Failover, false)
}

func hasValue[T comparable](nullable *T, value T) bool {
	return nullable != nil && *nullable == value
}

// slotSQL returns JSON because the columns of the view depend on the server's version. Unlike other
// clients, a forwarder has a write position without a flush position; see [replication.Stream.SendStatus].
//
// The end of the WAL is read only if the slot exists, because a server without logical decoding may refuse that.
const slotSQL = `
	WITH wal AS (
		SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END AS end_lsn
	)
	SELECT to_jsonb(slot) || jsonb_build_object(
		'name', slot_name,
		'exists', true,
		'lag_bytes', pg_wal_lsn_diff((TABLE wal), confirmed_flush_lsn)::bigint,
		'retained_bytes', pg_wal_lsn_diff((TABLE wal), restart_lsn)::bigint),
		current_database()::text,
		coalesce((SELECT write_lsn FROM pg_stat_get_wal_senders() WHERE pid = active_pid AND flush_lsn IS NULL), '0/0')::text
	FROM pg_replication_slots slot
	WHERE slot_name = $1`

// Read returns a replication slot, or nil if it does not exist.
func Read(ctx context.Context, conn *pg.Conn, name string) (*Info, error) {
	var (
		info     Info
		database string
	)

	err := conn.QueryRow(ctx, slotSQL, name).Scan(&info, &database, &info.writeLSN)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read slot %q: %w", name, err)
	}

	info.setForeign(database)

	return &info, nil
}

// setForeign sets isForeign, given the database of the outbox.
func (s *Info) setForeign(database string) {
	s.isForeign = s.Temporary || !hasValue(s.Plugin, OutputPlugin) || !hasValue(s.Database, database)
}

// describeForeign says why a slot cannot be that of an outbox in this database.
func (s *Info) describeForeign() string {
	switch {
	case s.Plugin == nil:
		return fmt.Sprintf("slot %s is a physical slot", s.Name)
	case *s.Plugin != OutputPlugin:
		return fmt.Sprintf("slot %s has the output plugin %s, not %s", s.Name, *s.Plugin, OutputPlugin)
	case s.Temporary:
		return fmt.Sprintf("slot %s is a temporary slot of another session", s.Name)
	default:
		return fmt.Sprintf("slot %s belongs to database %s: all databases of a server share slot names", s.Name, *s.Database)
	}
}

// Error is the cause of a [fault.Error] about a slot that cannot deliver the events of its outbox.
type Error struct {
	Outbox definition.Outbox
	Err    error
}

// Error returns the message of Err.
func (e *Error) Error() string { return e.Err.Error() }

// Unwrap returns Err.
func (e *Error) Unwrap() error { return e.Err }

// newError returns an error that requires an operator. The message may be empty, or the cause nil.
func newError(outbox definition.Outbox, code fault.Code, message string, cause error) *fault.Error {
	if cause == nil {
		cause = errors.New(message)
	}

	return fault.NewOperator(code, message, "", &Error{Outbox: outbox, Err: cause})
}
