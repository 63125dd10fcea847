package check

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/slot"
)

// hasRowsTimeout keeps a locked table from delaying setup for the sake of a warning.
const hasRowsTimeout = time.Second

// SlotFault returns an error if the slot cannot deliver events.
func SlotFault(inst *catalog.Installation) error {
	var fs Findings
	fs.checkSlot(inst)

	return fs.Fault()
}

func (fs *Findings) checkSlot(inst *catalog.Installation) {
	info := inst.Slot
	name := inst.Outbox.Slot

	switch health := info.Health(); {
	case health == slot.Missing:
		fs.fail(fault.CodeSlotMissing, fault.HintRecover, "%s%s", info.Fault(name), suggestSlots(inst))

	case health != slot.Usable:
		fs.AddError(info.Fault(name))

	case info.Unreserved():
		fs.warn(fault.CodeSlotUnreserved, inst.Server.SettingHint("max_slot_wal_keep_size", "-1"),
			"slot %s is about to be lost: it needs more WAL than max_slot_wal_keep_size allows", name)

	case info.FailoverDisabled():
		fs.warn(fault.CodeSlotFailover, fault.HintRecover,
			"slot %s has failover disabled: it is not synchronized to standby servers", name)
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

// SlotDecodes reports a slot that the server cannot decode, which the catalog does not show. It is
// best-effort: a slot that cannot be read at the moment yields no finding.
func SlotDecodes(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) Findings {
	if inst.Publication == nil || inst.Slot.Health() != slot.Usable {
		return nil
	}

	var fs Findings

	_, err := slot.ReadBacklog(ctx, conn, inst.Outbox, decode.Position{}, inst.Server.Now)
	if slot.IsUnreadable(err) {
		fs.AddError(err)
	}

	return fs
}

const hasRowsSQL = `SELECT EXISTS (SELECT FROM %s)`

// hasRows is false if the table cannot be read at the moment.
func hasRows(ctx context.Context, conn *pg.Conn, table decode.TableName) bool {
	ctx, cancel := context.WithTimeout(ctx, hasRowsTimeout)
	defer cancel()

	var exists bool
	err := conn.QueryRow(ctx, fmt.Sprintf(hasRowsSQL, table.Sanitize())).Scan(&exists)

	return err == nil && exists
}

// checkExistingRows announces that the first setup of a table with rows requires a backfill.
func (fs *Findings) checkExistingRows(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) {
	if inst.Slot != nil || inst.Table == nil || !hasRows(ctx, conn, inst.Outbox.Table) {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, hasRowsTimeout)
	defer cancel()

	// Before the first setup, the ledger's tables do not exist.
	if state, _ := receipt.NewLedger(conn, inst.Outbox).SourceState(ctx); state.Phase == receipt.PhaseNew {
		fs.warn(fault.CodeBackfillMissing, hintSetup,
			"table %s has rows: setup requires --backfill or --backfill-where to choose those to publish", inst.Outbox.Table)
	}
}
