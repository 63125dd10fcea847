package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// sqlReplicationWatcher asks PostgreSQL about the state of replication. The replication connection cannot
// run queries while it streams, so these go over ordinary connections. It implements [slotWatcher] and
// [standbyReader].
type sqlReplicationWatcher struct {
	db     *pg.Pool
	outbox *definition.Outbox
}

// senderWatchTimeout limits a query that takes a tenth of a second. It is shorter than sqlTimeout,
// because the reader waits for the answer, and a server that has gone silent may well be unreachable.
const senderWatchTimeout = 2 * time.Second

func (w *sqlReplicationWatcher) readSlotHealth(ctx context.Context) (slot.Health, error) {
	return query(ctx, w.db.Shared, func(conn *pg.Conn) (slot.Health, error) {
		info, err := slot.Read(ctx, conn, w.outbox.Slot)

		return info.Health(), err
	})
}

// isSenderWorking is asked when the replication connection has been silent for several seconds. The
// server may be gone. But its WAL sender may also be decoding a large transaction on other tables, or
// waiting for a catalog that another session has locked. To reconnect would not help then: a new WAL
// sender would wait for that lock too, and decode the same WAL from the start.
func (w *sqlReplicationWatcher) isSenderWorking(ctx context.Context, pid uint32) bool {
	ctx, cancel := context.WithTimeout(ctx, senderWatchTimeout)
	defer cancel()

	sender, err := query(ctx, w.db.Shared, func(conn *pg.Conn) (slot.Sender, error) {
		return slot.WatchSender(ctx, conn, w.outbox.Slot, pid)
	})

	return err == nil && (sender.State == slot.SenderDecoding || sender.State == slot.SenderAwaitsLock)
}

// readStandbys returns how far the synchronous standby servers have got. The pool is pinned to the primary. If
// the pooled connection is dead, readStandbys resets the pool and tries once more.
func (w *sqlReplicationWatcher) readStandbys(ctx context.Context, _ replication.Server) (standbys slot.Standbys, err error) {
	var isStale bool

	read := func(conn *pg.Conn) error {
		standbys, err = slot.ReadStandbys(ctx, conn)
		isStale = conn.IsClosed()

		return err
	}

	err = w.db.Shared(ctx, read)

	// An administrator may have terminated the idle connections, which is no reason to end the session.
	if isStale {
		w.db.Reset()
		err = w.db.Shared(ctx, read)
	}

	return standbys, err
}

func (w *sqlReplicationWatcher) isShuttingDown(ctx context.Context, primary replication.Server) bool {
	return w.db.IsShuttingDown(ctx, primary.DialedAddress)
}

// watchStandbys returns the standby servers of a primary. It fails if synchronous_standby_names keeps this
// forwarder from delivering.
func (f *Forwarder) watchStandbys(ctx context.Context, server replication.Server) (*checkpoint.Standbys, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	wait := !f.cfg.DisableStandbyWait
	watch := standbyWatch{reader: f.standbys, server: server, applicationName: ApplicationName(f.cfg.Slot), wait: wait}

	standbys, err := checkpoint.WatchStandbys(ctx, watch, wait)
	if err != nil {
		return nil, err
	}

	return standbys, standbys.State().Err
}

// standbyWatch implements [checkpoint.Primary].
type standbyWatch struct {
	reader standbyReader
	server replication.Server

	// applicationName is that of the replication connection. wait is false with --wait-for-standby=false.
	applicationName string
	wait            bool
}

func (p standbyWatch) ReadStandbys(ctx context.Context) (checkpoint.StandbyState, error) {
	standbys, err := p.reader.readStandbys(ctx, p.server)
	if err != nil {
		return checkpoint.StandbyState{}, err
	}

	findings := rules.StandbysVisible(standbys)
	if !p.wait {
		findings = rules.NotAStandby(standbys, p.applicationName)
	}

	return checkpoint.StandbyState{
		Names:         string(standbys.Names),
		MatchesClient: standbys.Names.Matches(p.applicationName),
		FlushedLSN:    standbys.FlushedLSN,
		ReplicatedLSN: standbys.ReplicatedLSN,
		StreamedLSN:   standbys.StreamedLSN,
		Err:           findings.Fault(),
	}, nil
}

func (p standbyWatch) IsShuttingDown(ctx context.Context) bool {
	return p.reader.isShuttingDown(ctx, p.server)
}
