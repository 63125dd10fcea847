package preflight

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/slot"
)

// SlotFault returns an error if the slot cannot deliver events.
func SlotFault(inst *catalog.Installation) error {
	var fs Findings
	fs.checkSlot(inst)

	return fs.Fault()
}

func (fs *Findings) checkSlot(inst *catalog.Installation) {
	info := inst.Slot
	name := inst.Outbox.Slot

	switch {
	case info.Health() != slot.Usable:
		fs.AddError(info.Fault(inst.Outbox))

	case info.Unreserved():
		fs.Warn(fault.CodeSlotUnreserved, inst.Server.SettingHint("max_slot_wal_keep_size", "-1"),
			"slot %s is about to be lost: it needs more WAL than max_slot_wal_keep_size allows", name)

	case info.FailoverDisabled():
		fs.Warn(fault.CodeSlotFailover, inst.Outbox.Command("recover"),
			"slot %s has failover disabled: it is not synchronized to standby servers", name)
	}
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
