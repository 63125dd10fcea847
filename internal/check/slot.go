package check

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// hasRowsTimeout keeps a locked table from delaying setup for the sake of a warning.
const hasRowsTimeout = time.Second

// SlotFault returns an error if the slot cannot deliver events.
func SlotFault(inst *catalog.Installation) error {
	var fs Findings
	fs.checkSlot(inst)

	return fs.Fault()
}

// ForeignSlot returns an error if the slot cannot belong to an outbox in the database. Such a slot
// must never be read, replaced or dropped. A nil slot is not an error.
func ForeignSlot(slot *catalog.Slot, database string) error {
	if slot == nil || slot.CanServe(database) {
		return nil
	}

	message := fmt.Sprintf("slot %s is used for something else: all databases of a server share slot names", slot.Name)

	return fault.NewOperator(fault.CodeSlotForeign, message, "outbox-cdc setup --slot NAME", nil)
}

func (fs *Findings) checkSlot(inst *catalog.Installation) {
	slot := inst.Slot

	if err := ForeignSlot(slot, inst.Server.Database); err != nil {
		fs.AddError(err)
		return
	}

	switch {
	case slot == nil:
		fs.fail(fault.CodeSlotMissing, fault.HintRecover,
			"slot %s does not exist%s", inst.Outbox.Slot, suggestSlots(inst))

	case slot.TwoPhase:
		fs.fail(fault.CodeSlotTwoPhase, fault.HintRecover,
			"slot %s has two_phase enabled, which the forwarder does not support", slot.Name)

	case slot.Lost():
		reason := "wal_removed"
		if slot.InvalidationReason != nil {
			reason = *slot.InvalidationReason
		}

		fs.fail(fault.CodeSlotLost, fault.HintRecover,
			"slot %s is lost (%s): the server no longer retains its WAL", slot.Name, reason)

	case slot.Unreserved():
		fs.warn(fault.CodeSlotUnreserved, inst.Server.SettingHint("max_slot_wal_keep_size", "-1"),
			"slot %s is about to be lost: it needs more WAL than max_slot_wal_keep_size allows", slot.Name)

	case slot.FailoverDisabled():
		fs.warn(fault.CodeSlotFailover, fault.HintRecover,
			"slot %s has failover disabled: it is not synchronized to standby servers", slot.Name)
	}
}

// checkSlotHeadroom warns once the slot has used half of max_slot_wal_keep_size. By the time it is
// unreserved, the next checkpoint may already invalidate it.
func (fs *Findings) checkSlotHeadroom(inst *catalog.Installation) {
	slot := inst.Slot

	isLimited := slot != nil && slot.SafeWALSize != nil && slot.RetainedBytes != nil
	if !isLimited || slot.Unreserved() {
		return
	}

	const megabyte = 1 << 20

	retainedMB := *slot.RetainedBytes / megabyte
	remainingMB := *slot.SafeWALSize / megabyte

	if remainingMB < retainedMB {
		fix := inst.Server.SettingHint("max_slot_wal_keep_size", fmt.Sprintf("'%dMB'", 4*retainedMB))

		fs.warn(fault.CodeSlotHeadroom, fix,
			"slot %s retains %d MB of WAL, and may be lost after another %d MB unless it advances",
			slot.Name, retainedMB, remainingMB)
	}
}

func suggestSlots(inst *catalog.Installation) string {
	return suggest("slots in this database", inst.Alternatives.Slots)
}

// SlotCoverage reports rows that the slot, or a slot created now, will not deliver. It is
// best-effort: a table or slot that cannot be read at the moment yields no finding.
func SlotCoverage(ctx context.Context, conn *pgx.Conn, inst *catalog.Installation) Findings {
	var fs Findings

	if inst.Slot == nil {
		fs.checkExistingRows(ctx, conn, inst)
	} else {
		fs.checkSlotDecodes(ctx, conn, inst)
	}

	return fs
}

const hasRowsSQL = `SELECT EXISTS (SELECT FROM %s)`

// hasRows is false if the table cannot be read at the moment.
func hasRows(ctx context.Context, conn *pgx.Conn, table decode.TableName) bool {
	ctx, cancel := context.WithTimeout(ctx, hasRowsTimeout)
	defer cancel()

	var exists bool
	err := conn.QueryRow(ctx, fmt.Sprintf(hasRowsSQL, table.Sanitize())).Scan(&exists)

	return err == nil && exists
}

func (fs *Findings) checkExistingRows(ctx context.Context, conn *pgx.Conn, inst *catalog.Installation) {
	if inst.Table == nil || !hasRows(ctx, conn, inst.Outbox.Table) {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, hasRowsTimeout)
	defer cancel()

	// Before the first setup, the table of receipts does not exist.
	if hasBackfill, _ := receipt.NewLedger(conn, inst.Outbox).HasBackfill(ctx); !hasBackfill {
		fs.warn(fault.CodeBackfillMissing, hintSetup,
			"table %s has rows: setup requires --backfill or --backfill-where to choose those to publish", inst.Outbox.Table)
		return
	}

	fs.warn(fault.CodeSlotAfterRows, fault.HintRecover,
		"table %s has rows that the new slot will not deliver: "+
			"recover publishes those without a receipt, and recover --accept skips them", inst.Outbox.Table)
}

// checkSlotDecodes reads the slot, because the catalog does not show whether the server can
// decode it.
func (fs *Findings) checkSlotDecodes(ctx context.Context, conn *pgx.Conn, inst *catalog.Installation) {
	isReadable := inst.Publication != nil && inst.Slot.CanServe(inst.Server.Database) && !inst.Slot.Lost()
	if !isReadable {
		return
	}

	_, err := catalog.ReadBacklog(ctx, conn, inst.Server, inst.Outbox, decode.Position{})
	if catalog.IsSlotUnreadable(err) {
		fs.AddError(err)
	}
}
