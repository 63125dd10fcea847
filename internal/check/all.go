package check

import (
	"cmp"
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// All runs every check, with the privileges of conn's role and of the NATS user. Components that
// are in order get a finding of level ok. A failure to connect to NATS is a finding, not an error.
func All(ctx context.Context, conn *pgx.Conn, natsConfig sink.ClientConfig, outbox config.Outbox) (Findings, error) {
	run := &fullCheck{conn: conn, natsConfig: natsConfig, outbox: outbox}

	run.nats, run.dialErr = jsadmin.Dial(ctx, natsConfig)
	if run.dialErr == nil {
		defer run.nats.Close()
	}

	if err := run.inspect(ctx); err != nil {
		return nil, err
	}
	if err := run.checkExisting(ctx); err != nil {
		return nil, err
	}
	run.reportPresence()

	// These checks use the installation, so they would only repeat an earlier failure.
	if run.findings.Fault() == nil {
		run.checkDelivery(ctx)
	}

	if err := run.checkPostgresRisks(ctx); err != nil {
		return nil, err
	}
	run.checkStreamRisks(ctx)

	return run.findings, nil
}

// fullCheck holds the state of one call of All.
type fullCheck struct {
	conn       *pgx.Conn
	natsConfig sink.ClientConfig
	outbox     config.Outbox

	// nats is nil if dialErr is set.
	nats    *jsadmin.Client
	dialErr error

	inst   *catalog.Installation
	stream sink.StreamStatus

	// The skews are how far each server's clock was ahead of ours when it was inspected.
	postgresSkew time.Duration
	natsSkew     time.Duration

	findings Findings
}

func (c *fullCheck) inspect(ctx context.Context) error {
	startedAt := time.Now()

	var err error
	if c.inst, err = catalog.Inspect(ctx, c.conn, c.outbox); err != nil {
		return err
	}
	c.postgresSkew = c.inst.Server.Now.Sub(startedAt)

	if c.nats == nil {
		return nil
	}

	if c.stream, err = c.nats.StreamStatus(ctx, c.outbox.Stream); err != nil {
		return err
	}
	c.natsSkew = time.Until(c.stream.ServerTime)

	return nil
}

// checkExisting reports what is wrong with the objects that exist.
func (c *fullCheck) checkExisting(ctx context.Context) error {
	c.findings = Installation(c.inst).NotFixedBySetup().Except(fault.ComponentSchema)

	if c.nats != nil {
		want := jsadmin.StreamSpec{Name: c.outbox.Stream, Subjects: sink.SubjectsFor(c.outbox.Subject)}

		findings, err := Stream(ctx, c.nats, c.stream, want, c.outbox.Subject)
		if err != nil {
			return err
		}
		c.findings = append(c.findings, findings...)
	}

	c.findings = append(c.findings, SlotCoverage(ctx, c.conn, c.inst)...)

	// Unlike a forwarder's preflight, this check also fails on objects that only producers use.
	if c.inst.Table != nil {
		c.findings = append(c.findings, Schema(c.inst.Schema, LevelFail)...)
	}

	if c.dialErr != nil {
		cause := fault.Classify(c.dialErr)
		c.findings.fail(fault.CodeStreamUnknown, cmp.Or(cause.Hint, "nats server check connection"), "%s", cause)
	}

	return nil
}

// reportPresence reports each component that is missing, or that exists and has no findings.
func (c *fullCheck) reportPresence() {
	report := func(name string, exists bool, ok, missing fault.Code, fix string) {
		component := ok.Component()

		if !exists {
			c.findings.fail(missing, fix, "%s %s does not exist", component, name)
		} else if len(c.findings.About(component)) == 0 {
			c.findings.add(LevelOK, ok, "", "%s %s is configured correctly", component, name)
		}
	}

	// A failure of the schema already reports more precisely what is wrong with the tables.
	if c.findings.About(fault.ComponentSchema).Fault() == nil {
		hasTables := len(c.inst.Schema.Pending()) == 0
		report(c.outbox.Table.String(), hasTables, fault.CodeTableOK, fault.CodeTableMissing, hintSetup)
	}

	hasPublication := c.inst.Publication != nil
	report(c.outbox.Publication, hasPublication, fault.CodePublicationOK, fault.CodePublicationMissing, hintSetup)

	if c.nats != nil {
		report(c.outbox.Stream, c.stream.Exists, fault.CodeStreamOK, fault.CodeStreamMissing, hintSetup)
	}

	// If the publication exists, the outbox may already have rows that a new slot would skip.
	slotFix := hintSetup
	if hasPublication {
		slotFix = fault.HintRecover
	}
	report(c.outbox.Slot, c.inst.Slot != nil, fault.CodeSlotOK, fault.CodeSlotMissing, slotFix)
}

// checkDelivery verifies that earlier events were delivered and that new ones can be published.
func (c *fullCheck) checkDelivery(ctx context.Context) {
	err := c.findings.checkReceipts(ctx, c.conn, c.nats.Reader(c.outbox.Stream), c.outbox)
	c.findings.AddError(err)

	// A new publisher verifies its permissions without storing a message.
	publisher, err := sink.NewPublisher(ctx, sink.PublisherConfig{
		Client:  c.natsConfig,
		Stream:  c.outbox.Stream,
		Subject: c.outbox.Subject,
	})
	if err != nil {
		c.findings.AddError(err)
		return
	}

	publisher.Close()
}

// checkPostgresRisks reports the privileges and settings that a forwarder's preflight ignores.
func (c *fullCheck) checkPostgresRisks(ctx context.Context) error {
	role := c.inst.Server.Role
	grants := catalog.RequiredGrants(c.outbox)

	if err := c.findings.listWriters(ctx, c.conn, c.outbox.Table); err != nil {
		return err
	}
	if err := c.findings.checkExposure(ctx, c.conn, c.outbox); err != nil {
		return err
	}

	c.findings.checkRecoveryPrivileges(role, c.inst.Table, grants.Outbox)
	c.findings.checkRecoveryPrivileges(role, c.inst.Replay, grants.Replay)

	if err := c.findings.checkReplicationLimits(ctx, c.conn, role); err != nil {
		return err
	}

	c.findings.checkClock(fault.CodeServerClock, "PostgreSQL", c.postgresSkew)
	c.findings.checkRowFilters(c.inst)

	return c.findings.checkReplicaIdentity(ctx, c.conn, c.outbox.Table)
}

func (c *fullCheck) checkStreamRisks(ctx context.Context) {
	if !c.stream.Exists {
		return
	}

	c.findings.checkRetention(ctx, c.nats, c.stream)
	c.findings.checkClock(fault.CodeStreamClock, "NATS", c.natsSkew)
}
