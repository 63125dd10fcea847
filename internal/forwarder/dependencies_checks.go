package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// sqlSetupChecker is the setupChecker that queries PostgreSQL.
//
// Say that an operator removes the outbox table from the publication. The slot keeps working, but
// passes new rows without sending them. So a forwarder checks the setup before it stands by or
// acquires the slot, and a new leader checks that the database is the one that has filled the stream.
type sqlSetupChecker struct {
	db     *pg.Pool
	outbox *definition.Outbox
}

func (c *sqlSetupChecker) readDefinition(ctx context.Context) (definition.Outbox, error) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	return query(ctx, c.db.Shared, func(conn *pg.Conn) (definition.Outbox, error) {
		return definition.Reload(ctx, conn, *c.outbox)
	})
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

func (w *sqlSlotWatcher) readSlotHealth(ctx context.Context) (slot.Health, error) {
	return query(ctx, w.db.Shared, func(conn *pg.Conn) (slot.Health, error) {
		info, err := slot.Read(ctx, conn, w.outbox.Slot)

		return info.Health(), err
	})
}

// isSenderWorking is asked when the replication connection has been silent for several seconds. The
// server may be gone. But its WAL sender may also be decoding a large transaction on other tables, or
// waiting for a catalog that another session has locked. To reconnect would not help then: a new WAL
// sender would wait for that lock too, and decode the same WAL from the start.
func (w *sqlSlotWatcher) isSenderWorking(ctx context.Context, pid uint32) bool {
	ctx, cancel := context.WithTimeout(ctx, senderWatchTimeout)
	defer cancel()

	sender, err := query(ctx, w.db.Shared, func(conn *pg.Conn) (slot.Sender, error) {
		return slot.WatchSender(ctx, conn, w.outbox.Slot, pid)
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
