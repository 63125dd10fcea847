package check

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// checkDelivery is the stage for an outbox that can work. It looks at how delivery has gone so
// far, and at how the outbox is operated.
func (c *fullCheck) checkDelivery(ctx context.Context) {
	if !c.canCompareServers() {
		return
	}

	c.addError(c.checkPastDeliveries(ctx), fixPostgres)

	_, warnings := rules.NewestRow(ctx, c.conn, c.inst, c.stream.Subjects)
	c.findings.Append(warnings...)

	c.addError(c.findings.checkDeployment(ctx, c.conn, c.inst), fixPostgres)
	c.addError(c.findings.checkTableUsers(ctx, c.conn, c.Outbox), fixPostgres)
	c.addError(c.findings.checkDefaultPartition(ctx, c.conn, c.Outbox), fixPostgres)
	c.addError(c.findings.checkLastFailure(ctx, c.conn, c.Outbox, c.AcceptNewCluster), fixPostgres)
}

// checkPastDeliveries verifies that earlier events were delivered.
func (c *fullCheck) checkPastDeliveries(ctx context.Context) error {
	reader := c.nats.Reader(c.Outbox.Stream)

	receipts := ledger.New(c.conn, c.Outbox)

	continuity, err := ledger.CheckContinuity(ctx, receipts.Log, reader)
	if err != nil {
		return err
	}

	damage, err := receipts.Damage(ctx, reader, continuity, outboxtable.Finder(c.conn, c.Outbox))
	if err != nil {
		return err
	}

	for _, item := range damage {
		c.findings.AddError(rules.DamageError(c.Outbox, ledger.Damage{item}))
	}

	return c.findings.checkReceipts(ctx, c.conn, c.Outbox, continuity)
}

// checkReceipts reports a rollback, and what keeps a gap from being found or repaired: a missing index, and deleted rows.
func (fs *report) checkReceipts(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, continuity ledger.Continuity) error {
	receipts := ledger.New(conn, outbox)

	state, err := receipts.Source.State(ctx)
	if err != nil {
		return err
	}

	if continuity.Outcome == ledger.RolledBack {
		fs.Warn(fault.CodeStreamRolledBack, outbox.Command("start"), "%s; a running forwarder republishes them", rules.ContinuityError(outbox, continuity))
	}

	createIndex, err := outboxtable.SuggestAuditIndex(ctx, conn, outbox)
	if err != nil {
		return err
	}
	if createIndex != "" {
		fs.Warn(fault.CodeTableAuditIndex, rules.AsOwner("%s", createIndex),
			"table %s has no index on a sequence or a timestamptz that grows with time: the larger it gets, the later a gap is detected",
			outbox.Table)
	}

	areDeleted, err := areRowsDeleted(ctx, conn, outbox)
	if err != nil {
		return err
	}

	if state.OthersDeleteRows || areDeleted {
		fs.Warn(fault.CodeTableRowsDeleted, outbox.Command("start --retention 1h")+" # instead of deleting rows in the application",
			"rows of %s are deleted within an hour of their delivery: their events cannot be recovered if the slot or the stream loses them",
			outbox.Table)
	}

	return nil
}

// areRowsDeleted reports whether rows that were delivered recently are gone, which the next audit has yet to record.
func areRowsDeleted(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (bool, error) {
	delivered, err := ledger.New(conn, outbox).Deletions.RecentlyDelivered(ctx)
	if err != nil {
		return false, err
	}

	absent, err := ledger.Absent(ctx, outboxtable.Finder(conn, outbox), delivered)

	return len(absent) > 0, err
}
