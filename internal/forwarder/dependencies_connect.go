package forwarder

import (
	"context"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/replication"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// sqlTimeout limits a statement that is expected to be quick.
const sqlTimeout = 5 * time.Second

// newDependencies returns the dependencies that use real servers. They connect on demand, and refer
// to cfg, so that they follow its definition.
func newDependencies(cfg *Config, report reporting, log *slog.Logger) dependencies {
	db := cfg.DB
	auditor := reconcile.Auditor{Recovers: cfg.ReplaceSlot != nil}

	return dependencies{
		connector:   &serverConnector{db: db, cfg: cfg, report: report, log: log},
		setup:       &sqlSetupChecker{db: db, outbox: &cfg.Outbox},
		slotWatcher: &sqlSlotWatcher{db: db, outbox: &cfg.Outbox},
		standbys:    sqlStandbyReader{db: db},
		table:       &sqlOutboxTable{db: db, outbox: &cfg.Outbox, auditor: auditor, log: log},
		deadLetters: &sqlDeadLetterStore{db: db, outbox: &cfg.Outbox},
		ledger:      newSQLLedger(ledger.New(db, cfg.Outbox)),
	}
}

// sqlLedger is the ledgerStore for a real server: the parts of the ledger that a leader uses.
type sqlLedger struct {
	ledger.Log
	ledger.OwedQueue
	ledger.IncidentLog
	ledger.SlotHolds
	ledger.Reports
}

func newSQLLedger(l ledger.Ledger) sqlLedger {
	return sqlLedger{Log: l.Log, OwedQueue: l.Owed, IncidentLog: l.Incidents, SlotHolds: l.Sessions, Reports: l.Reports}
}

// serverConnector is the connector for real PostgreSQL and NATS servers. The simulation substitutes
// its own.
type serverConnector struct {
	db     *pg.Pool
	cfg    *Config
	report reporting
	log    *slog.Logger

	// hasWarned keeps the warning about batches from being repeated by each session.
	hasWarned bool
}

func (c *serverConnector) openStream(ctx context.Context) (streamConn, error) {
	publisher, err := sink.NewPublisher(ctx, sink.PublisherConfig{
		Client:      c.cfg.NATS,
		Stream:      c.cfg.Stream,
		Subject:     c.cfg.Subject,
		AckTimeout:  c.cfg.AckTimeout,
		OnReconnect: func() { c.report.state.noteLostConnection(fault.CodeNATSUnreachable) },
		OnNoBatches: c.warnNoBatches,
	})
	if err != nil {
		return nil, err
	}

	c.report.state.hasUsedNATS.Store(true)

	reader := stream.NewReader(publisher.Client(), c.cfg.Stream)

	return natsStream{Publisher: publisher, Reader: reader}, nil
}

func (c *serverConnector) warnNoBatches(status sink.StreamStatus) {
	if c.hasWarned {
		return
	}
	c.hasWarned = true

	c.log.Warn("the stream allows no batches, so events are published one at a time, which is slow",
		"stream", status.Name,
		"server_version", status.ServerVersion,
		"hint", status.BatchHint())
}

func (c *serverConnector) openReplication(ctx context.Context) (replicationConn, error) {
	conn, err := replication.Connect(ctx, replication.Config(c.db.Target), ApplicationName(c.cfg.Slot))

	// After a failover, pooled connections may still lead to the former primary. They are closed only now, because
	// the status takes a forwarder without any connection for one that has exited.
	c.db.Reset()
	c.report.board.announce()

	if err != nil {
		return nil, err
	}

	return replicationAdapter{conn}, nil
}

// replicationAdapter implements replicationConn, whose Start returns an interface.
type replicationAdapter struct {
	*replication.Conn
}

func (a replicationAdapter) Start(ctx context.Context, opts replication.StartOptions) (slotStream, error) {
	slot, err := a.Conn.Start(ctx, opts)
	if err != nil {
		return nil, err
	}

	return slot, nil
}

// natsStream implements streamConn. It publishes and reads back over the same connection.
type natsStream struct {
	*sink.Publisher
	stream.Reader
}

// Say that an operator removes the outbox table from the publication. The slot keeps working, but
// passes new rows without sending them. So a forwarder checks the setup before it stands by or
// acquires the slot, and a new leader checks that the database is the one that has filled the stream.

// sqlSetupChecker is the setupChecker that queries PostgreSQL.
type sqlSetupChecker struct {
	db     *pg.Pool
	outbox *definition.Outbox
}

func (c *sqlSetupChecker) readDefinition(ctx context.Context) (current definition.Outbox, err error) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	err = c.db.Shared(ctx, func(conn *pg.Conn) error {
		current, err = definition.Reload(ctx, conn, *c.outbox)

		return err
	})

	return current, err
}

// checkSetup applies package rules to the definition that the session uses. It first makes sure that
// this is still the stored one: after setup --update, the rules would report on an obsolete
// definition.
//
// The rules take many statements, so they get more time than the sqlTimeout of a single one.
func (c *sqlSetupChecker) checkSetup(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	return c.db.Shared(ctx, func(conn *pg.Conn) error {
		current, err := definition.Reload(ctx, conn, *c.outbox)
		if err != nil {
			return err
		}

		if err := compareDefinitions(*c.outbox, current); err != nil {
			return err
		}

		findings, err := rules.Run(ctx, conn, *c.outbox)
		if err != nil {
			return err
		}

		return findings.Fault()
	})
}

// checkIdentity has no timeout of its own. It is a step of resuming, which resumeTimeout limits.
func (c *sqlSetupChecker) checkIdentity(ctx context.Context, stream streamReader, opts reconcile.IdentityOptions) error {
	return c.db.Shared(ctx, func(conn *pg.Conn) error {
		return reconcile.CheckIdentity(ctx, conn, stream, *c.outbox, opts)
	})
}

// senderWatchTimeout limits a query that takes a tenth of a second. It is shorter than sqlTimeout,
// because the reader waits for the answer, and a server that has gone silent may well be unreachable.
const senderWatchTimeout = 2 * time.Second

// sqlSlotWatcher is the slotWatcher that queries PostgreSQL.
type sqlSlotWatcher struct {
	db     *pg.Pool
	outbox *definition.Outbox
}

func (w *sqlSlotWatcher) readSlotHealth(ctx context.Context) (health slot.Health, err error) {
	err = w.db.Shared(ctx, func(conn *pg.Conn) error {
		info, err := slot.Read(ctx, conn, w.outbox.Slot)
		health = info.Health()

		return err
	})

	return health, err
}

// isSenderWorking is asked when the replication connection has been silent for several seconds. The
// server may be gone. But its WAL sender may also be decoding a large transaction on other tables, or
// waiting for a catalog that another session has locked. To reconnect would not help then: a new WAL
// sender would wait for that lock too, and decode the same WAL from the start.
func (w *sqlSlotWatcher) isSenderWorking(ctx context.Context, pid uint32) bool {
	ctx, cancel := context.WithTimeout(ctx, senderWatchTimeout)
	defer cancel()

	var sender slot.Sender

	err := w.db.Shared(ctx, func(conn *pg.Conn) (err error) {
		sender, err = slot.WatchSender(ctx, conn, w.outbox.Slot, pid)

		return err
	})

	return err == nil && (sender.State == slot.SenderDecoding || sender.State == slot.SenderAwaitsLock)
}

var errOtherServer = &fault.Error{
	Class: fault.Transient,
	Code:  fault.CodePostgresUnreachable,
	What:  "PostgreSQL: queries reach another server than the replication connection",
}

// sqlStandbyReader is the standbyReader that queries PostgreSQL.
type sqlStandbyReader struct {
	db *pg.Pool
}

func (r sqlStandbyReader) readStandbys(ctx context.Context, primary replication.Server) (standbys slot.Standbys, err error) {
	var isStale bool

	read := func(conn *pg.Conn) error {
		if standbys, err = slot.ReadStandbys(ctx, conn); err != nil {
			isStale = conn.IsClosed()

			return err
		}

		if !standbys.PrimaryStartedAt.Equal(primary.StartedAt) {
			isStale = true

			return errOtherServer
		}

		return nil
	}

	err = r.db.Shared(ctx, read)

	// An administrator may have terminated the idle connections, which is no reason to end the session.
	if isStale {
		r.db.Reset()
		err = r.db.Shared(ctx, read)
	}

	return standbys, err
}

func (r sqlStandbyReader) isShuttingDown(ctx context.Context, primary replication.Server) bool {
	return r.db.IsShuttingDown(ctx, primary.DialedAddress)
}
