package statedb

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"
)

// Session identifies the period for which one leader holds the slot.
type Session struct {
	Slot         string
	WalsenderPID uint32
	Timeline     uint32

	// StartLSN is where the slot was when the session acquired it. StartTimeline is the timeline of the WAL
	// just before that.
	StartLSN      pglogrepl.LSN
	StartTimeline uint32
}

const (
	lockSourceSQL = `SELECT FROM {schema}.outbox_source WHERE source = $1 FOR UPDATE`

	// holdsSlotSQL also accepts a free slot while WAL sender $2 exists. A sender that fails to decode
	// releases the slot but stays connected, and its leader still publishes what precedes the failure.
	holdsSlotSQL = `
		SELECT EXISTS (
			SELECT FROM pg_replication_slots
			WHERE slot_name = $1::text
			  AND (active_pid = $2::bigint OR active_pid IS NULL AND $2::bigint IN (SELECT pid FROM pg_stat_get_wal_senders())))
		       AND $3::bigint = ` + TimelineSQL
)

// LockSource locks the row of the source until the end of the transaction.
func (db DB) LockSource(ctx context.Context) error {
	return db.Exec(ctx, "lock the source", lockSourceSQL, db.Source)
}

// InLeaderTx runs work in a transaction, or returns [ErrConflict] if the session has lost the slot.
//
// Another forwarder may take over just after that check. Every new leader updates the row of the source
// before it reads anything else, so the lock on that row makes it wait until the work is visible.
func (db DB) InLeaderTx(ctx context.Context, session Session, work func(tx DB) error) error {
	return db.InTx(ctx, func(tx DB) error {
		if err := tx.LockSource(ctx); err != nil {
			return err
		}

		var holdsSlot bool
		if err := tx.QueryRow(ctx, holdsSlotSQL, session.Slot, session.WalsenderPID, session.Timeline).Scan(&holdsSlot); err != nil {
			return fmt.Errorf("read slot %s: %w", session.Slot, err)
		}

		if !holdsSlot {
			return ErrConflict
		}

		return work(tx)
	})
}
