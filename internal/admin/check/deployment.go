package check

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// checkDeployment warns if the leader runs without a standby, or if nothing prunes the table.
func (fs *report) checkDeployment(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) error {
	outbox := inst.Outbox

	activity, err := slot.ReadActivity(ctx, conn, outbox.Slot)
	if err != nil {
		return err
	}

	if activity.Leader() != nil && len(activity.Standbys()) == 0 {
		fs.Warn(fault.CodeFailoverOneForwarder, outbox.Command("start")+" # on another machine",
			"the leader has no standby forwarder: delivery stops while it is down")
	}

	summary, err := ledger.New(conn, outbox).Summary(ctx)
	if err != nil {
		return err
	}

	hasDeletions, err := catalog.HasDeletions(ctx, conn, outbox.Table)
	if err != nil {
		return err
	}

	// Dropping a partition does not count as a deletion, so the statistics say nothing about a partitioned table.
	if !inst.Table.IsPartitioned && !summary.Leader.Prunes && !hasDeletions {
		fs.Warn(fault.CodeTableUnpruned, outbox.Command("start --retention 7d")+" # or run prune periodically",
			"nothing has deleted rows of %s, and no leader has --retention: the table grows without limit", outbox.Table)
	}

	return nil
}
