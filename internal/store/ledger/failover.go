package ledger

import (
	"context"
	"fmt"
	"time"
)

// The status shows the last failover of PostgreSQL, and what it has meant for events. Several
// forwarders may notice the same one, and each knows only a part of it, so their findings are
// combined in one record.

// SlotOutcome is what a failover did to the slot, as far as a forwarder can tell.
type SlotOutcome string

const (
	// SlotSurvived means that the new primary has a usable slot from before its promotion.
	SlotSurvived SlotOutcome = "survived"

	// SlotLost means that the new primary has no slot, or an invalidated one.
	SlotLost SlotOutcome = "lost"

	// SlotUnknown means that the slot was already past the promotion when the forwarder connected.
	// Another one may have advanced it, or it may have been recreated.
	SlotUnknown SlotOutcome = "unknown"
)

// Failover is a promotion of a standby server, and what it has meant for events.
type Failover struct {
	// At is when a forwarder first connected to the new primary, on the clock of that server.
	At time.Time `json:"at"`

	From Primary     `json:"from"`
	To   Primary     `json:"to"`
	Slot SlotOutcome `json:"slot_outcome"`

	// Recovered counts the events that were published from the table.
	Recovered int64 `json:"events_recovered"`

	// Orphaned and Lost count the events of its incidents, whether or not they have been accepted since.
	Orphaned int64 `json:"events_orphaned"`
	Lost     int64 `json:"events_lost"`
}

const (
	lockFailoverSQL   = `SELECT failover, now() FROM {schema}.outbox_source WHERE source = $1 FOR UPDATE`
	recordFailoverSQL = `UPDATE {schema}.outbox_source SET failover = $2 WHERE source = $1`
)

// RecordFailover stores a failover. Each forwarder may call it repeatedly: what they have found about the same
// promotion is combined. It sets At and Lost itself.
func (r Reports) RecordFailover(ctx context.Context, f Failover) error {
	// The slot may be replaced a moment before the failover is recorded.
	const incidentSlack = time.Minute

	return r.inTx(ctx, func(tx Ledger) error {
		if err := tx.Source.create(ctx); err != nil {
			return err
		}

		var stored *Failover
		if err := tx.db.QueryRow(ctx, r.sql(lockFailoverSQL), r.source).Scan(&stored, &f.At); err != nil {
			return fmt.Errorf("read the last failover: %w", err)
		}

		if stored != nil && stored.To.SystemID == f.To.SystemID && stored.To.Timeline >= f.To.Timeline {
			f = stored.combine(f)
		}

		incidents, err := tx.Incidents.Open(ctx, 0)
		if err != nil {
			return err
		}

		for _, incident := range incidents {
			if incident.Kind == Lost && incident.Since.After(f.At.Add(-incidentSlack)) {
				f.Lost = max(f.Lost, incident.Events)
			}
		}

		return tx.exec(ctx, "record the failover", recordFailoverSQL, r.source, f)
	})
}

// combine adds what another forwarder has found. One that reports an earlier promotion is ignored.
func (f Failover) combine(later Failover) Failover {
	if later.To.Timeline != f.To.Timeline {
		return f
	}

	if f.Slot == SlotUnknown {
		f.Slot = later.Slot
	}

	f.Recovered = max(f.Recovered, later.Recovered)
	f.Orphaned = max(f.Orphaned, later.Orphaned)

	return f
}
