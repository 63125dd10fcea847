package leaderreport

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Failover is the last promotion of a PostgreSQL standby server and its effect on events, as the
// status shows it. Several forwarders may notice the same promotion, and each sees only a part of
// what follows, so [Store.RecordFailover] merges their observations into one record.
type Failover struct {
	// At is when a forwarder first connected to the new primary, on the clock of that server.
	At time.Time `json:"at"`

	From Primary     `json:"from"`
	To   Primary     `json:"to"`
	Slot SlotOutcome `json:"slot_outcome"`

	// AlreadyStored counts the events that the slot sent again, and Recovered those that were published from the table.
	AlreadyStored int64 `json:"events_already_stored"`
	Recovered     int64 `json:"events_recovered"`

	// Orphaned counts the published events whose rows the failover has destroyed, and Lost the events
	// that have neither a row nor a message. Both include those that an operator has accepted since.
	Orphaned int64 `json:"events_orphaned"`
	Lost     int64 `json:"events_lost"`

	// Missing counts the rows that the slot has missed, and that wait for an operator.
	Missing int64 `json:"events_missing"`

	// HasCaughtUp means that a leader has delivered the backlog. IsComplete means that it has also looked for
	// rows that the slot has missed, and published them. The record does not change after that.
	HasCaughtUp bool `json:"caught_up"`
	IsComplete  bool `json:"complete"`
}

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

const (
	createSourceSQL   = `INSERT INTO {schema}.outbox_source (source) VALUES ($1) ON CONFLICT DO NOTHING`
	lockFailoverSQL   = `SELECT failover, now() FROM {schema}.outbox_source WHERE source = $1 FOR UPDATE`
	recordFailoverSQL = `UPDATE {schema}.outbox_source SET failover = $2 WHERE source = $1`
)

// RecordFailover stores a failover. Each forwarder may call it repeatedly: what they have found about the same
// promotion is combined, and returned. It sets At, Orphaned, Lost, Missing and IsComplete itself.
func (s Store) RecordFailover(ctx context.Context, f Failover) (Failover, error) {
	err := s.db.InTx(ctx, func(tx statedb.DB) error {
		if err := tx.Exec(ctx, "register source "+tx.Source, createSourceSQL, tx.Source); err != nil {
			return err
		}

		var stored *Failover
		if err := tx.QueryRow(ctx, lockFailoverSQL, s.db.Source).Scan(&stored, &f.At); err != nil {
			return fmt.Errorf("read the last failover: %w", err)
		}

		switch {
		case stored == nil || stored.To.SystemID != f.To.SystemID:
			// This is the first failover of this cluster, so there is nothing to merge.
		case stored.To.Timeline >= f.To.Timeline:
			f = stored.combine(f)
		case !stored.IsComplete:
			// The earlier failover gets no result of its own, so this one has to cover it.
			f.From = stored.From
		}

		if f.IsComplete {
			return nil
		}

		if err := f.addLedgerState(ctx, ledger.New(tx.Conn, s.outbox).Reports); err != nil {
			return err
		}

		return tx.Exec(ctx, "record the failover", recordFailoverSQL, s.db.Source, f)
	})

	return f, err
}

// addLedgerState sets the fields of f that come from the ledger: IsComplete, Missing, Orphaned and
// Lost.
func (f *Failover) addLedgerState(ctx context.Context, reports ledger.Reports) error {
	// The leader records lost and orphaned events before it marks its work as done. Reading in the
	// opposite order ensures that a complete failover includes all of them.
	overview, err := reports.Overview(ctx)
	if err != nil {
		return err
	}

	hasNoWorkLeft := !overview.IsInterrupted && overview.Queued.Events() == 0

	f.IsComplete = f.HasCaughtUp && hasNoWorkLeft
	f.Missing = overview.GapEvents
	f.Orphaned, f.Lost, err = reports.IncidentsSince(ctx, f.From.Timeline)

	return err
}

// combine merges a later observation of the same promotion into f. It returns f unchanged if f is
// complete, or if the observation concerns another promotion.
func (f Failover) combine(later Failover) Failover {
	if later.To.Timeline != f.To.Timeline || f.IsComplete {
		return f
	}

	if f.Slot == SlotUnknown {
		f.Slot = later.Slot
	}

	f.Recovered = max(f.Recovered, later.Recovered)
	f.AlreadyStored = max(f.AlreadyStored, later.AlreadyStored)
	f.HasCaughtUp = f.HasCaughtUp || later.HasCaughtUp

	return f
}

// LastPrimary returns the server that the last leader was connected to, or the zero value. While a
// [Failover] is incomplete, it returns the old primary, so that a new process notices the failover
// too.
func (s Store) LastPrimary(ctx context.Context) (Primary, error) {
	summary, err := s.Summary(ctx)
	if err != nil {
		return Primary{}, err
	}

	if failover := summary.Failover; failover != nil && !failover.IsComplete {
		return failover.From, nil
	}

	return summary.Leader.Primary, nil
}
