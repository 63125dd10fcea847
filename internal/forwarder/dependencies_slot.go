package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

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
