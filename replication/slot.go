package replication

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

const slotStateTimeout = 5 * time.Second

// SlotState is a slot's row in pg_replication_slots, as far as it matters before streaming.
type SlotState struct {
	// Exists is false if there is no such slot. Only InRecovery is meaningful then.
	Exists bool

	// Active reports whether the slot is in use, and ActivePID by which server process.
	Active    bool
	ActivePID uint32

	// Holder is the name that the slot's user passed to [ApplicationName], or the whole
	// application_name of another program. It is empty if unknown.
	Holder string

	// ConfirmedLSN is the confirmed_flush_lsn, at which streaming resumes.
	ConfirmedLSN pglogrepl.LSN

	// InRecovery reports a standby server. A slot that is missing there may exist on the primary.
	InRecovery bool
}

// slotStateSQL returns one row even if the slot does not exist. The name is substituted, because a
// replication connection accepts no parameters.
const slotStateSQL = `
	SELECT slot.slot_name IS NOT NULL,
	       coalesce(slot.active, false),
	       coalesce(slot.active_pid, 0),
	       coalesce(sender.application_name, ''),
	       coalesce(slot.confirmed_flush_lsn, '0/0'),
	       in_recovery
	FROM pg_is_in_recovery() AS in_recovery
	LEFT JOIN pg_replication_slots slot ON slot.slot_name = %s
	LEFT JOIN pg_stat_replication sender ON sender.pid = slot.active_pid`

// SlotState reads the state of a slot from the server that this connection would stream from. It
// blocks for at most 5 seconds. A missing slot is not an error.
func (c *Conn) SlotState(ctx context.Context, slot string) (SlotState, error) {
	ctx, cancel := context.WithTimeout(ctx, slotStateTimeout)
	defer cancel()

	results, err := c.pgConn.Exec(ctx, fmt.Sprintf(slotStateSQL, pg.QuoteLiteral(slot))).ReadAll()
	if err != nil {
		return SlotState{}, fmt.Errorf("read slot %q: %w", slot, err)
	}

	var state SlotState
	var holderName string

	err = pgx.ScanRow(pgtype.NewMap(), results[0].FieldDescriptions, results[0].Rows[0],
		&state.Exists,
		&state.Active,
		&state.ActivePID,
		&holderName,
		&state.ConfirmedLSN,
		&state.InRecovery,
	)
	if err != nil {
		return SlotState{}, fmt.Errorf("read slot %q: %w", slot, err)
	}

	state.Holder = strings.TrimPrefix(holderName, ApplicationName(slot, ""))

	return state, nil
}

// CreateTemporarySlot creates a pgoutput slot that is dropped when the connection closes, and
// returns its name. It blocks until all transactions that are now writing have finished.
func (c *Conn) CreateTemporarySlot(ctx context.Context) (string, error) {
	name := c.temporarySlotName()
	options := pglogrepl.CreateReplicationSlotOptions{
		Temporary:      true,
		Mode:           pglogrepl.LogicalReplication,
		SnapshotAction: "NOEXPORT_SNAPSHOT",
	}

	if _, err := pglogrepl.CreateReplicationSlot(ctx, c.pgConn, name, "pgoutput", options); err != nil {
		return "", fmt.Errorf("create temporary slot %q: %w", name, err)
	}

	return name, nil
}

// CopySlot makes a copy of a logical slot that is dropped when the connection closes, and returns its name. The
// slot may be in use. If the server has no free slot, the error has SQLSTATE 53400.
func (c *Conn) CopySlot(ctx context.Context, slot string) (string, error) {
	name := c.temporarySlotName()

	// A replication connection does not support the parameters of the extended query protocol.
	copySQL := fmt.Sprintf("SELECT pg_copy_logical_replication_slot(%s, %s, true)", pg.QuoteLiteral(slot), pg.QuoteLiteral(name))

	if err := c.exec(ctx, copySQL); err != nil {
		return "", err
	}

	return name, nil
}

// temporarySlotName returns a name that no other session uses.
func (c *Conn) temporarySlotName() string {
	return fmt.Sprintf("outbox_cdc_%d", c.pgConn.PID())
}

// SetFailover enables the synchronization of a slot to standby servers. It requires PostgreSQL 17
// or newer, and blocks while the slot is in use.
func (c *Conn) SetFailover(ctx context.Context, slot string) error {
	return c.exec(ctx, fmt.Sprintf("ALTER_REPLICATION_SLOT %s (FAILOVER true)", pg.QuoteIdentifier(slot)))
}
