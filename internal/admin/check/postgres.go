package check

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// checkPostgres checks the server's settings, the table, the publication, the role's privileges and
// the standby servers. The state of the slot is left to checkSlot.
func (c *fullCheck) checkPostgres(ctx context.Context) {
	if c.inst == nil {
		return
	}

	c.findings.Append(rules.WithoutSlot(c.inst)...)
	c.findings.Append(rules.Surprises(ctx, c.conn, c.inst)...)
	c.findings.Append(rules.OccurredAt(c.inst)...)
	c.findings.checkExistingRows(ctx, c.conn, c.inst)

	c.addError(c.checkPostgresRisks(ctx), fixPostgres)
	c.checkReplicationConnection(ctx)

	leader := c.readLastLeader(ctx)
	c.addError(c.checkStandbys(ctx, leader), fixPostgres)
	c.addError(c.checkFailover(ctx, leader), fixPostgres)
}

// readLastLeader returns what the most recently active forwarder has stored about itself, including
// its options. If there is no such report, the zero value stands for the default options.
func (c *fullCheck) readLastLeader(ctx context.Context) ledger.LeaderReport {
	// Other checks report why the ledger cannot be read.
	state, err := ledger.New(c.conn, c.Outbox).Source.State(ctx)
	if err != nil || state.Leader == nil {
		return ledger.LeaderReport{}
	}

	return *state.Leader
}

// checkStandbys reports what stops delivery under synchronous replication.
func (c *fullCheck) checkStandbys(ctx context.Context, leader ledger.LeaderReport) error {
	if c.inst.Server.InRecovery {
		return nil
	}

	standbys, err := slot.ReadStandbys(ctx, c.conn)
	if err != nil {
		return err
	}

	if leader.DisableStandbyWait {
		c.findings.Append(rules.NotAStandby(standbys, replication.ApplicationName(c.Outbox.Slot, leader.Host))...)
	} else {
		c.findings.Append(rules.StandbysVisible(standbys)...)
	}

	c.findings.Append(rules.StandbysConnected(standbys)...)

	return nil
}

// checkPostgresRisks reports the privileges and settings that a forwarder does not check when it starts.
func (c *fullCheck) checkPostgresRisks(ctx context.Context) error {
	if err := c.findings.listWriters(ctx, c.conn, c.Outbox.Table); err != nil {
		return err
	}
	if err := c.findings.checkExposure(ctx, c.conn, c.Outbox); err != nil {
		return err
	}

	c.findings.checkRecoveryPrivileges(c.inst)

	if err := c.findings.checkRestrictions(ctx, c.conn, c.inst); err != nil {
		return err
	}
	if err := c.findings.checkReplicationLimits(ctx, c.conn, c.inst); err != nil {
		return err
	}

	c.findings.checkClock(fault.CodeServerClock, "PostgreSQL", c.postgresSkew)
	others, err := definition.Others(ctx, c.conn, c.Outbox)
	if err != nil {
		return err
	}

	c.findings.checkRowFilters(c.inst, others)
	c.findings.checkSequenceID(c.inst)

	return c.findings.checkReplicaIdentity(ctx, c.conn, c.Outbox.Table)
}

// checkReplicationConnection opens the connection from which a forwarder streams.
func (c *fullCheck) checkReplicationConnection(ctx context.Context) {
	if c.findings.Has(fault.CodeServerRole) || c.findings.Has(fault.CodeServerWALLevel) {
		return // The attempt would fail with a less precise fix.
	}

	var err error
	if c.replication, err = replication.Connect(ctx, replication.Config(c.Postgres), applicationName); err != nil {
		c.addError(fmt.Errorf("open replication connection: %w", err), fixPostgres)
	}
}
