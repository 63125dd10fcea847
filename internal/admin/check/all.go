package check

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/replication"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// applicationName differs from a forwarder's, so that status does not list a check as a standby.
const applicationName = "outbox-cdc-check"

// requiredOperations are the operations that have to work. A finding that blocks neither is only a warning.
const requiredOperations = rules.Start | rules.Repair

// These fixes apply to an error that has no hint of its own.
const (
	fixPostgresConnection = "make sure that PostgreSQL is running and that --database-url is correct"
	fixPostgres           = "look up the error in the PostgreSQL server's log"
	fixNATSConnection     = "make sure that nats-server is running and that --nats-url is correct"
	fixJetStream          = "make sure that nats-server runs with JetStream enabled (-js), and that its cluster has a leader"
	fixPublishing         = "repeat the check; if this persists, see the log of nats-server"
)

// Config specifies what [All] checks.
type Config struct {
	Postgres pg.Config
	NATS     sink.ClientConfig

	// Load returns the definition of the outbox, which may be a proposed one.
	Load func(context.Context, *pg.Conn) (definition.Outbox, error)

	// AcceptNewCluster checks whether a forwarder could start with --accept-new-cluster.
	AcceptNewCluster bool
}

// All runs every check, with the privileges of the PostgreSQL role and of the NATS user. Components
// that are in order get a finding of level ok. Whatever goes wrong with one server is a finding, and
// the other is still checked. The only errors are that of ctx, and a usage error of cfg.Load.
func All(ctx context.Context, cfg Config) (rules.Findings, error) {
	c := &fullCheck{Config: cfg}
	defer c.close(ctx)

	c.addError(rules.OnePrimary(ctx, cfg.Postgres), fixPostgres)

	if err := c.connectAndInspect(ctx); err != nil {
		return nil, err
	}

	// Findings are listed in the order in which they should be fixed, which is that of these stages.
	// A stage does nothing if a server that it needs could not be inspected.
	c.checkPostgres(ctx)
	c.checkStream(ctx)
	c.checkDatabaseIdentity(ctx)
	c.checkSlot(ctx)
	c.reportWorkingParts()
	c.checkDefined()
	c.checkPublishing(ctx)
	c.checkDelivery(ctx)
	c.checkAppendFunction(ctx)

	return c.findings.For(requiredOperations), ctx.Err()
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

	// stream is zero if NATS could not be inspected, or if there is no definition to name the stream.
	// natsFailure has the error of the inspection until checkStream reports it.
	stream      sink.StreamStatus
	natsFailure rules.Findings

	// The skews are how far each server's clock was ahead of ours when it was inspected.
	postgresSkew time.Duration
	natsSkew     time.Duration

	findings report
}

// report collects the findings. Its methods are the rules that only this package applies, and are in
// the file of their topic.
type report struct {
	rules.Findings
}

func (c *fullCheck) isPostgresInspected() bool {
	return c.inst != nil
}

func (c *fullCheck) isStreamInspected() bool {
	return c.stream.Name != ""
}

// hasFailure reports whether a check has failed so far.
func (c *fullCheck) hasFailure() bool {
	return c.findings.For(requiredOperations).Fault() != nil
}

// canCompareServers reports whether a check that reads both servers can run, and would not merely
// repeat an earlier failure.
func (c *fullCheck) canCompareServers() bool {
	return c.isPostgresInspected() && c.nats != nil && !c.hasFailure()
}

// addError adds err as a failure, unless it is nil.
func (c *fullCheck) addError(err error, defaultFix string) {
	if err != nil {
		c.findings.Append(failure(err, defaultFix))
	}
}

// failure turns an error into a finding that blocks everything. defaultFix applies if the error has no
// hint.
func failure(err error, defaultFix string) rules.Finding {
	// A statement whose result is optional has ignored the error that closed the connection.
	if errors.Is(err, pgconn.ErrConnClosed) {
		err = &fault.Error{Class: fault.Transient, Code: fault.CodePostgresUnreachable, What: "the connection to PostgreSQL has been lost"}
		defaultFix = fixPostgresConnection
	}

	cause := rules.Classify(err)

	fix := cmp.Or(cause.Hint, defaultFix)

	// Only the network errors of a PostgreSQL connection have no code.
	code := cmp.Or(cause.Code, fault.CodePostgres)

	return rules.Finding{Level: rules.LevelFail, Code: code, Message: cause.Error(), Fix: fix, Blocks: rules.Everything}
}

// reportWorkingParts reports each part that has been inspected, and has no findings.
func (c *fullCheck) reportWorkingParts() {
	if c.isPostgresInspected() {
		c.reportWorking(fault.CodeTableOK, c.Outbox.Table.String())
		c.reportWorking(fault.CodePublicationOK, c.Outbox.Publication)
		c.reportWorking(fault.CodeSlotOK, c.Outbox.Slot)
	}

	if c.isStreamInspected() {
		c.reportWorking(fault.CodeStreamOK, c.Outbox.Stream)
	}
}

func (c *fullCheck) reportWorking(ok fault.Code, name string) {
	component := ok.Component()

	if about := c.findings.About(component); len(about.Failures())+len(about.Warnings()) == 0 {
		c.findings.Add(rules.LevelOK, ok, "", "%s %s is configured correctly", component, name)
	}
}

// checkDefined is for an outbox whose parts an administrator has created by hand. They pass every
// other check, but no forwarder starts until setup has stored a definition.
func (c *fullCheck) checkDefined() {
	if c.isPostgresInspected() && c.Outbox.Lifecycle == definition.Proposed && !c.hasFailure() {
		c.findings.Fail(fault.CodeNotSetUp, c.Outbox.Command("setup"), "outbox %s is not defined yet", c.Outbox.Slot)
	}
}

// connectAndInspect opens the connections, and reads the PostgreSQL catalog and the status of the stream,
// which most checks need. It returns only a usage error, such as a --slot that names no outbox. Any
// other error becomes a finding.
func (c *fullCheck) connectAndInspect(ctx context.Context) error {
	err := c.connectAndInspectPostgres(ctx)
	if fault.ExitCode(err) == fault.ExitUsage {
		return err
	}

	c.addError(err, fixPostgresConnection)
	c.connectAndInspectNATS(ctx)

	return nil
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
