package check

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/replication"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// applicationName differs from a forwarder's, so that status does not list a check as a standby.
const applicationName = "outbox-cdc-check"

// checked are the operations that have to work.
const checked = rules.Start | rules.Repair

// These fixes apply to an error that has no hint of its own.
const (
	fixPostgresConnection = "make sure that PostgreSQL is running and that --database-url is correct"
	fixPostgres           = "look up the error in the PostgreSQL server's log"
	fixNATSConnection     = "nats server check connection"
	fixJetStream          = "make sure that nats-server runs with JetStream enabled (-js), and that its cluster has a leader"
)

// Config specifies what [All] checks.
type Config struct {
	Postgres pg.Config
	NATS     sink.ClientConfig

	// Load returns the definition of the outbox, which may be a proposed one.
	Load func(context.Context, *pg.Conn) (definition.Outbox, error)

	// AcceptNewCluster is that of the forwarder whose start is checked.
	AcceptNewCluster bool
}

// All runs every check, with the privileges of the PostgreSQL role and of the NATS user. Components
// that are in order get a finding of level ok. Whatever goes wrong with one server is a finding, and
// the other is still checked. The only errors are that of ctx, and a usage error of cfg.Load.
func All(ctx context.Context, cfg Config) (rules.Findings, error) {
	c := &fullCheck{Config: cfg}
	defer c.close(ctx)

	err := c.inspectPostgres(ctx)
	if fault.ExitCode(err) == fault.ExitUsage {
		return nil, err
	}

	c.addError(err, fixPostgresConnection)
	c.inspectNATS(ctx)

	if c.inst != nil {
		c.checkPostgres(ctx)
	}

	c.checkStream(ctx)

	if c.inst != nil {
		c.checkSlot(ctx)
	}

	c.reportWorkingParts()

	if c.stream.Exists {
		c.checkPublisher(ctx)
		c.findings.checkStreamRisks(ctx, c.nats, c.stream)
		c.findings.checkClock(fault.CodeStreamClock, "NATS", c.natsSkew)
	}

	// This check uses both servers, so it would only repeat an earlier failure.
	if c.findings.For(checked).Fault() == nil {
		c.addError(c.checkDelivery(ctx), fixPostgres)

		_, warnings := rules.NewestRow(ctx, c.conn, c.inst, c.stream.Subjects)
		c.findings.Append(warnings...)
		c.addError(c.findings.checkDeployment(ctx, c.conn, c.inst), fixPostgres)
		c.addError(c.findings.checkDefaultPartition(ctx, c.conn, c.Outbox), fixPostgres)
		c.addError(c.findings.checkLastFailure(ctx, c.conn, c.Outbox, c.AcceptNewCluster), fixPostgres)
	}

	return c.findings.For(checked), ctx.Err()
}

// fullCheck holds the state of one call of All.
type fullCheck struct {
	Config

	// Outbox is zero if it could not be loaded.
	Outbox definition.Outbox

	// Each connection is nil if it could not be opened.
	conn        *pg.Conn
	replication *replication.Conn
	nats        *stream.Client

	// inst is nil if PostgreSQL could not be inspected.
	inst *catalog.Installation

	// natsFailure is empty unless the stream could not be inspected.
	stream      sink.StreamStatus
	natsFailure rules.Findings

	// The skews are how far each server's clock was ahead of ours when it was inspected.
	postgresSkew time.Duration
	natsSkew     time.Duration

	findings report
}

// report collects the findings. Its methods are the rules that only this package applies.
type report struct {
	rules.Findings
}

func (c *fullCheck) close(ctx context.Context) {
	if c.conn != nil {
		_ = c.conn.Close(context.WithoutCancel(ctx)) // There is nothing to commit.
	}
	if c.replication != nil {
		c.replication.Close()
	}
	if c.nats != nil {
		c.nats.Close()
	}
}

// addError adds err as a failure, unless it is nil.
func (c *fullCheck) addError(err error, defaultFix string) {
	if err != nil {
		c.findings.Append(failure(err, defaultFix))
	}
}

// failure turns an error into a finding whose fix does not lead back to the check command.
func failure(err error, defaultFix string) rules.Finding {
	cause := fault.Classify(err)

	fix := cmp.Or(cause.Hint, defaultFix)

	// Only the network errors of a PostgreSQL connection have no code.
	code := cmp.Or(cause.Code, fault.CodePostgres)

	return rules.Finding{Level: rules.LevelFail, Code: code, Message: cause.Error(), Fix: fix, Blocks: rules.Everything}
}

func (c *fullCheck) inspectPostgres(ctx context.Context) error {
	var err error
	if c.conn, err = pg.Connect(ctx, c.Postgres, applicationName); err != nil {
		return err
	}

	// A locked table is a finding, not a reason to hang.
	if _, err := c.conn.Exec(ctx, "SET lock_timeout = '3s'"); err != nil {
		return fmt.Errorf("set lock_timeout: %w", err)
	}

	outbox, err := c.Load(ctx, c.conn)
	if err != nil {
		return err
	}
	c.Outbox = outbox

	startedAt := time.Now()
	if c.inst, err = catalog.Inspect(ctx, c.conn, c.Outbox); err != nil {
		return err
	}
	c.postgresSkew = c.inst.Server.Now.Sub(startedAt)

	return nil
}

func (c *fullCheck) inspectNATS(ctx context.Context) {
	var err error
	if c.nats, err = stream.Dial(ctx, c.NATS); err != nil {
		c.natsFailure = rules.Findings{failure(err, fixNATSConnection)}
		return
	}

	// Without a definition, the name of the stream would be a guess.
	if c.Outbox.Stream == "" {
		return
	}

	info, err := c.nats.StreamStatus(ctx, c.Outbox.Stream)
	if err != nil {
		c.natsFailure = rules.Findings{failure(err, fixJetStream)}
		return
	}

	c.stream = info
	c.natsSkew = time.Until(info.ServerTime)
}

func (c *fullCheck) checkPostgres(ctx context.Context) {
	c.findings.Append(rules.WithoutSlot(c.inst)...)
	c.findings.Append(rules.Surprises(ctx, c.conn, c.inst)...)
	c.findings.Append(rules.OccurredAt(c.inst)...)
	c.findings.checkExistingRows(ctx, c.conn, c.inst)

	c.addError(c.checkPostgresRisks(ctx), fixPostgres)
	c.checkReplicationConnection(ctx)
	c.addError(c.checkFailover(ctx), fixPostgres)

	// A rehearsal would only repeat one of these failures. It does not use the slot, unless that is another's.
	if c.findings.For(checked).Fault() == nil && c.inst.Slot.Health() != slot.Foreign {
		c.rehearse(ctx)
	}
}

// checkSlot begins with the database's identity. An older copy often has no slot, and must not be told simply to
// replace it.
func (c *fullCheck) checkSlot(ctx context.Context) {
	if c.findings.For(checked).Fault() == nil {
		identity := reconcile.IdentityOptions{RefuseNewCluster: !c.AcceptNewCluster}
		c.addError(reconcile.CheckIdentity(ctx, c.conn, c.nats.Reader(c.Outbox.Stream), c.Outbox, identity), fixJetStream)
	}

	c.findings.Append(rules.Slot(c.inst)...)
	c.findings.checkDecoding(ctx, c.conn, c.inst)
	c.findings.checkSlotHeadroom(c.inst)
}

func (c *fullCheck) checkStream(ctx context.Context) {
	c.findings.Append(c.natsFailure...)

	if c.stream.Name == "" {
		return
	}

	findings, err := rules.Stream(ctx, c.nats, c.stream, stream.Spec{Name: c.Outbox.Stream}, c.Outbox)
	c.findings.Append(findings...)
	c.addError(err, fixJetStream)
}

// reportWorkingParts reports each part that has been inspected, and has no findings.
func (c *fullCheck) reportWorkingParts() {
	if c.inst != nil {
		c.reportWorking(fault.CodeTableOK, c.Outbox.Table.String())
		c.reportWorking(fault.CodePublicationOK, c.Outbox.Publication)
		c.reportWorking(fault.CodeSlotOK, c.Outbox.Slot)
	}

	if c.stream.Name != "" {
		c.reportWorking(fault.CodeStreamOK, c.Outbox.Stream)
	}

	// Objects that an administrator has created by hand still have to be adopted.
	if c.inst != nil && c.Outbox.Phase == definition.Proposed && c.findings.For(checked).Fault() == nil {
		c.findings.Fail(fault.CodeNotSetUp, c.Outbox.Command("setup"), "outbox %s is not defined yet", c.Outbox.Slot)
	}
}

func (c *fullCheck) reportWorking(ok fault.Code, name string) {
	component := ok.Component()

	if about := c.findings.About(component); len(about.Failures())+len(about.Warnings()) == 0 {
		c.findings.Add(rules.LevelOK, ok, "", "%s %s is configured correctly", component, name)
	}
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

// checkPublisher opens a forwarder's publisher, which verifies its permissions without storing a
// message.
func (c *fullCheck) checkPublisher(ctx context.Context) {
	if c.findings.About(fault.ComponentStream).Fault() != nil {
		return
	}

	publisher, err := sink.NewPublisher(ctx, sink.PublisherConfig{
		Client:  c.NATS,
		Stream:  c.Outbox.Stream,
		Subject: c.Outbox.Subject,
	})
	if err != nil {
		c.addError(err, fixJetStream)
		return
	}

	publisher.Close()
}

// checkDelivery verifies that earlier events were delivered.
func (c *fullCheck) checkDelivery(ctx context.Context) error {
	reader := c.nats.Reader(c.Outbox.Stream)

	continuity, err := ledger.CheckContinuity(ctx, ledger.New(c.conn, c.Outbox).Log, reader)
	if err != nil {
		return err
	}

	return c.findings.checkReceipts(ctx, c.conn, c.Outbox, continuity)
}
