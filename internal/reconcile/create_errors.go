package reconcile

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// explainSlotError adds a hint to an error from creating a replication slot. Creating a slot needs
// the REPLICATION attribute and room for two slots, because a temporary one is made first. It also
// waits for every open transaction that has written. Other errors are returned as they are.
func explainSlotError(ctx context.Context, w *workspace, err error, timeout time.Duration) error {
	server, readErr := catalog.ReadServer(ctx, w.conn)
	if readErr != nil {
		return err
	}

	switch pg.SQLState(err) {
	case pgerrcode.ConfigurationLimitExceeded:
		return fault.NewOperator(fault.CodeSlotsUsed, "creating a slot needs two free replication slots", rules.RaiseSlotsHint(server), err)
	case pgerrcode.InsufficientPrivilege:
		if server.CanReplicate {
			return slot.ExplainPluginError(err)
		}

		return fault.NewOperator(fault.CodeServerRole, "", rules.ReplicationHint(server), err)
	case pgerrcode.LockNotAvailable:
		return slotTimeoutError(ctx, w, timeout)
	default:
		return err
	}
}

// slotTimeoutError names the transaction that has kept the slot from being created in time.
func slotTimeoutError(ctx context.Context, w *workspace, timeout time.Duration) error {
	blocker := findTransaction(ctx, w.conn, w.outbox, lockOwner.wouldDelayDraft)

	return blocker.explain(fmt.Sprintf("slot %s was not created within %s", w.outbox.Slot, timeout))
}
