package forwarder

import (
	"context"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
)

const (
	// idleWALInterval is how often the slot is advanced while NATS is unreachable.
	idleWALInterval = 10 * time.Second
	idleWALTimeout  = 5 * time.Second
)

// confirmIdleWAL advances the replication slot while NATS is unreachable. It briefly acquires the
// slot, and confirms the WAL up to the first outbox event. Otherwise a long outage would retain the
// WAL of all other tables, and PostgreSQL 18 might invalidate the slot as idle.
//
// It is a best effort, made at most once per idleWALInterval. Errors are dropped: the outage of NATS
// is already being reported, and the first session after it takes the same steps and reports their
// failure.
func (f *Forwarder) confirmIdleWAL(ctx context.Context) {
	if time.Since(f.confirmedAt) < idleWALInterval {
		return
	}
	f.confirmedAt = time.Now()

	ctx, cancel := context.WithTimeout(ctx, idleWALTimeout)
	defer cancel()

	conn, err := f.connector.openReplication(ctx)
	if err != nil {
		return
	}
	defer conn.Close()

	state, err := conn.SlotState(ctx, f.cfg.Slot)
	switch {
	case err != nil:
		return
	case state.Active:
		// Another process is the leader, and reports the backlog.
		f.report.SetOldest(time.Time{})
		return
	case state.InRecovery:
		return
	}

	server, err := conn.Identify(ctx, f.cfg.Slot)
	if err != nil {
		return
	}

	standbys, err := f.watchStandbys(ctx, server)
	if err != nil {
		return
	}

	// Advancing the slot would destroy the evidence that it has survived a failover.
	if err := f.trackPrimary(ctx, server); err != nil {
		return
	}

	slot, err := f.acquireSlot(ctx, conn)
	if err != nil {
		return
	}
	defer slot.Close()

	primary, err := newPrimary(&f.cfg, slot.Server())
	if err != nil {
		return
	}

	// A new timeline may mean a restore from a backup, which only a comparison with the stream can
	// reveal. That check relies on no session having been recorded on the new timeline, so none may be
	// recorded here.
	if primary.slotPredatesPromotion() {
		return
	}

	if err := f.ledger.Acquire(ctx, primary.acquisition()); err != nil {
		return
	}

	confirmer := checkpoint.NewConfirmer(slot, standbys, f.recordConfirmed)
	reader := f.newReader(slot, decode.Timelines{}, confirmer)

	first, err := reader.passIdleWAL(ctx, slot.Server().WALEndLSN)
	if err != nil {
		return
	}
	if first != nil {
		f.report.SetOldest(first.event.CommitTime)
	}

	f.sessionEnds.report(primary, confirmer.ProcessedLSN())
	confirmer.Close(ctx)
}

// passIdleWAL lets the slot pass WAL that has no events, while NATS is unreachable. It reads up to the
// first event or endLSN, whichever comes first, and returns that event, or nil.
func (r *reader) passIdleWAL(ctx context.Context, endLSN pglogrepl.LSN) (*entry, error) {
	tracker := checkpoint.NewIdleTracker(r.confirmer)

	for ctx.Err() == nil && r.confirmer.ProcessedLSN() < endLSN {
		c, err := r.receive()
		if err != nil {
			return nil, err
		}

		if c.entry != nil {
			tracker.AddEvent()

			return c.entry, nil
		}

		tracker.AddBoundary(c.endLSN)
	}

	return nil, nil
}
