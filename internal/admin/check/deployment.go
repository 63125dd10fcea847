package check

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// checkDeployment warns if no second forwarder is ready to take over from the active one (the leader),
// or if old rows are not being deleted.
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

	if failure := summary.Leader.RetentionFailure; failure.Reason != "" && activity.Leader() != nil {
		fs.Warn(fault.CodeRetentionFailing, failure.Hint, "the leader's retention is failing, so %s keeps growing: %s", outbox.Table, failure.Reason)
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

// checkTableUsers warns about foreign keys to the table, and about other outboxes that publish the
// same rows. Outboxes may share a table only as shards, whose publications have disjoint row filters.
func (fs *report) checkTableUsers(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	keys, err := rules.ForeignKeys(ctx, conn, outbox.Table)
	if err != nil {
		return err
	}

	fs.Append(keys...)

	others, err := catalog.ReadTablePeers(ctx, conn, outbox)
	if err != nil {
		return err
	}

	for _, other := range others {
		if !other.IsShard {
			fs.Warn(fault.CodeTableShared, "give both publications row filters that do not overlap, or uninstall one of the outboxes",
				"outbox %s also publishes rows of %s: they are delivered twice, and never pruned", other.Slot, outbox.Table)
		}
	}

	return nil
}
