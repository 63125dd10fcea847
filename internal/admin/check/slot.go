package check

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// checkSlot reports whether the replication slot can deliver events: it must exist, be decodable, keep
// its WAL, and not be held by another program.
func (c *fullCheck) checkSlot(ctx context.Context) {
	if !c.isPostgresInspected() {
		return
	}

	c.findings.Append(rules.Slot(c.inst)...)
	c.findings.checkDecoding(ctx, c.conn, c.inst)
	c.findings.checkSlotHeadroom(c.inst)
	c.addError(c.checkSlotHolder(ctx), fixPostgres)

	if c.Outbox.Lifecycle == definition.Stored && !c.readLastLeader(ctx).DisableRecovery {
		c.findings.leaveNewSlotToForwarder(c.Outbox)
	}
}

// leaveNewSlotToForwarder changes the fix of each finding that a new slot resolves.
func (fs *report) leaveNewSlotToForwarder(outbox definition.Outbox) {
	for i, finding := range fs.Findings {
		if finding.Code.NeedsNewSlot() {
			fs.Findings[i].Fix = outbox.Command("start") + " # unless a forwarder is running; it creates a new slot automatically"
		}
	}
}

// checkSlotHolder reports another program that is reading the slot, such as the connector that had it before.
func (c *fullCheck) checkSlotHolder(ctx context.Context) error {
	if c.replication == nil || c.inst.Slot.Health() != slot.Usable {
		return nil
	}

	activity, err := slot.ReadActivity(ctx, c.conn, c.Outbox.Slot)
	if err != nil {
		return err
	}

	if isHeld := activity.Slot != nil && activity.Slot.ActivePID != nil; !isHeld || activity.Leader() != nil {
		return nil
	}

	state, err := c.replication.SlotState(ctx, c.Outbox.Slot)
	if err != nil {
		return err
	}

	// Holder is empty if the slot is read through SQL, as other outbox-cdc commands do for a moment.
	if state.Holder != "" && state.ActivePID == uint32(*activity.Slot.ActivePID) {
		c.findings.Fail(fault.CodeSlotHeld, "stop that program, but do not let it drop the slot",
			"no forwarder can acquire slot %s: process %d of application %q is reading it", c.Outbox.Slot, state.ActivePID, state.Holder)
	}

	return nil
}

// decodingTimeout is generous, because the server needs many seconds to fail at a huge row.
const decodingTimeout = time.Minute

// checkDecoding reports a slot that the server cannot decode, which the catalog does not show.
func (fs *report) checkDecoding(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) {
	if inst.Publication == nil || inst.Slot.Health() != slot.Usable {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, decodingTimeout)
	defer cancel()

	switch err := slot.TryDecoding(ctx, conn, inst.Outbox); {
	case slot.IsUnreadable(err):
		fs.AddError(err)
	case fault.IsTransient(err):
		fs.Warn(fault.CodeSlotUnchecked, inst.Outbox.Command("status")+" # shows whether a leader can decode it",
			"whether the server can decode slot %s is unknown: %v", inst.Outbox.Slot, err)
	case pg.SQLState(err) == pgerrcode.ConfigurationLimitExceeded:
		// The attempt has run out of slots or of temporary file space. A forwarder needs neither.
	case err != nil && fs.For(requiredOperations).Fault() == nil:
		fs.Append(failure(slot.ExplainPluginError(err), fixPostgres))
	}
}

// checkSlotHeadroom warns once the slot has used half of max_slot_wal_keep_size. With a limit of
// 10 GB, a slot that retains 6 GB has 4 GB left, and the fix suggests 24 GB. Waiting until PostgreSQL
// shows the slot as unreserved would be too late: the next checkpoint may then invalidate it.
func (fs *report) checkSlotHeadroom(inst *catalog.Installation) {
	info := inst.Slot

	isLimited := info != nil && info.SafeWALSize != nil && info.RetainedBytes != nil
	if !isLimited || info.Unreserved() {
		return
	}

	const megabyte = 1 << 20

	retainedMB := *info.RetainedBytes / megabyte
	remainingMB := *info.SafeWALSize / megabyte

	if remainingMB < retainedMB {
		fix := rules.SettingHint(inst.Server, "max_slot_wal_keep_size", fmt.Sprintf("'%dMB'", 4*retainedMB))

		fs.Warn(fault.CodeSlotHeadroom, fix,
			"slot %s retains %d MB of WAL, and may be lost after another %d MB unless it advances",
			info.Name, retainedMB, remainingMB)
	}
}
