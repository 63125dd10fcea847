package forwarder

import (
	"context"
	"math"
	"sync/atomic"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// standbyWatcher reads how far the synchronous standby servers of one primary have got. It is safe for
// concurrent use.
//
// The slot sends a transaction as soon as the primary has flushed it, while its commit may still be
// waiting for a synchronous standby server. Until that server has it, a forwarder must do neither of two
// things:
//
//   - Publish its events. A failover would destroy the transaction, but not its messages.
//   - Confirm its LSN. If synchronous_standby_names is '*', PostgreSQL takes that for the acknowledgement
//     of a standby server, and lets the commit return.
//
// One number bounds both: the replicated LSN. The feedback reads it every second and before it confirms
// anything, and the publisher whenever the next event is beyond it; see delivery_gate.go.
type standbyWatcher struct {
	reader standbyReader
	server replication.Server

	// applicationName is that of the replication connection. waits is false with --wait-for-standby=false.
	applicationName string
	waits           bool

	latest atomic.Pointer[standbyReading]
}

// standbyReading is the result of a successful read.
type standbyReading struct {
	slot.Standbys

	at time.Time
}

// watchStandbys returns a watcher that has its first reading. It fails if synchronous_standby_names
// keeps this forwarder from delivering.
func (f *Forwarder) watchStandbys(ctx context.Context, server replication.Server) (*standbyWatcher, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	w := &standbyWatcher{
		reader:          f.standbys,
		server:          server,
		applicationName: ApplicationName(f.cfg.Slot),
		waits:           !f.cfg.DisableStandbyWait,
	}

	if _, err := w.refresh(ctx); err != nil {
		return nil, err
	}

	return w, w.fault()
}

// refresh queries the primary, and makes the result the latest reading.
func (w *standbyWatcher) refresh(ctx context.Context) (slot.Standbys, error) {
	standbys, err := w.reader.readStandbys(ctx, w.server)
	if err != nil {
		return slot.Standbys{}, err
	}

	w.latest.Store(&standbyReading{Standbys: standbys, at: time.Now()})

	return standbys, nil
}

// fault returns why the latest reading keeps this forwarder from delivering, or nil.
func (w *standbyWatcher) fault() error {
	standbys := w.latest.Load().Standbys

	if w.waits {
		return rules.StandbysVisible(standbys).Fault()
	}

	return rules.NotAStandby(standbys, w.applicationName).Fault()
}

// durableLSN returns how much WAL survives a failover that keeps the slot, as of the latest reading.
func (w *standbyWatcher) durableLSN() pglogrepl.LSN {
	standbys := w.latest.Load()
	if w.waits && standbys.Names.IsSet() {
		return standbys.ReplicatedLSN
	}

	return standbys.StreamedLSN
}

// refreshConfirmationLimit returns the highest LSN that may be confirmed. The limit applies only to WAL
// that was received before the call. It is confirmNothing if the server does not answer in time,
// because synchronous_standby_names may have changed since the last reading.
func (w *standbyWatcher) refreshConfirmationLimit(ctx context.Context) pglogrepl.LSN {
	const (
		// The status update waits for the answer, and must be sent well within senderTimeout.
		timeout = 2 * time.Second

		noLimit = math.MaxUint64
	)

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	standbys, err := w.refresh(ctx)

	switch {
	case err == nil && w.limitsConfirmations(standbys):
		return standbys.ReplicatedLSN
	case err == nil, w.isShuttingDownWithoutLimit(ctx):
		return noLimit
	default:
		return confirmNothing
	}
}

// limitsConfirmations reports whether confirmations must stay behind the standby servers. Even a
// forwarder that does not wait for them must not be mistaken for one.
func (w *standbyWatcher) limitsConfirmations(standbys slot.Standbys) bool {
	if w.waits {
		return standbys.Names.IsSet()
	}

	return standbys.Names.Matches(w.applicationName)
}

// isShuttingDownWithoutLimit reports whether there was no limit until the server began to shut down. It
// answers no query then, but pg_upgrade needs the last WAL to be confirmed.
func (w *standbyWatcher) isShuttingDownWithoutLimit(ctx context.Context) bool {
	latest := w.latest.Load()
	if w.limitsConfirmations(latest.Standbys) || time.Since(latest.at) > senderTimeout {
		return false
	}

	return w.reader.isShuttingDown(ctx, w.server)
}
