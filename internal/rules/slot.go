package rules

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// Slot reports a slot that cannot deliver events, or that is at risk.
func Slot(inst *catalog.Installation) Findings {
	var fs Findings

	info := inst.Slot
	name := inst.Outbox.Slot

	switch {
	case info.Health() == slot.Missing:
		fs.Append(missingSlot(inst))

	case info.Health() == slot.Foreign:
		fs.AddError(info.Fault(inst.Outbox))

	case info.Health() != slot.Usable:
		fs.BlockWith(Forwarding, info.Fault(inst.Outbox))

	case info.Unreserved():
		fs.Warn(fault.CodeSlotUnreserved, SettingHint(inst.Server, "max_slot_wal_keep_size", "-1"),
			"slot %s is about to be lost: it needs more WAL than max_slot_wal_keep_size allows", name)

	case info.FailoverDisabled():
		fs.Warn(fault.CodeSlotFailover, inst.Outbox.Command("recover"),
			"slot %s has failover disabled: it is not synchronized to standby servers", name)
	}

	return fs
}

// missingSlot returns a finding that blocks neither the setup nor the recover command, because
// both create the slot.
func missingSlot(inst *catalog.Installation) Finding {
	fix := inst.Outbox.Command("recover")
	if inst.Outbox.Lifecycle == definition.Proposed {
		fix = inst.Outbox.Command("setup")
	}

	return Finding{
		Level:         LevelFail,
		Code:          fault.CodeSlotMissing,
		Message:       "slot " + inst.Outbox.Slot + " does not exist",
		Fix:           fix,
		Blocks:        Start | Publish,
		IsMissingPart: true,
	}
}

// SlotDecodes reports a slot that the server cannot decode, which the catalog does not show. It is
// best-effort: a slot that cannot be read at the moment yields no finding.
func SlotDecodes(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) Findings {
	if inst.Publication == nil || inst.Slot.Health() != slot.Usable {
		return nil
	}

	var fs Findings

	// Counting the backlog makes the server decode the slot. Only the error matters.
	var nothingDelivered decode.Position

	_, err := slot.ReadBacklog(ctx, conn, inst.Outbox, nothingDelivered, inst.Server.Now)
	if slot.IsUnreadable(err) {
		fs.BlockWith(Forwarding, err)
	}

	return fs
}
