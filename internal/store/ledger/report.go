package ledger

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Reports has what forwarders store about themselves, so that the status is the same on every machine.
type Reports struct{ store }

// LeaderReport is what the process that held the slot last has reported about itself.
type LeaderReport struct {
	Host  string    `json:"host"`
	Slot  string    `json:"slot"`
	State string    `json:"state"`
	Since time.Time `json:"since"`

	// Primary is the server that it was connected to.
	Primary Primary `json:"primary"`

	// Mode is the publishing mode.
	Mode string `json:"mode,omitempty"`

	// Prunes means that it runs with --retention.
	Prunes bool `json:"prunes,omitempty"`

	// Code, Reason and Hint describe the error that keeps the leader from delivering, if any. They remain
	// after a shutdown if the error needs an operator.
	Code   fault.Code `json:"code,omitempty"`
	Reason string     `json:"reason,omitempty"`
	Hint   string     `json:"hint,omitempty"`

	// ReceiptError reports why receipts cannot be written. It is empty if they can.
	ReceiptError string `json:"receipt_error,omitempty"`

	// AuditError reports why the audit keeps failing. It is empty if it does not.
	AuditError string `json:"audit_error,omitempty"`
	AuditHint  string `json:"audit_hint,omitempty"`

	Progress Progress `json:"progress,omitzero"`
}

// Progress is what a leader has learned by watching the slot over time, which a single look cannot show.
type Progress struct {
	// IsDecoding means that its WAL sender is working through a backlog of WAL.
	IsDecoding bool `json:"is_decoding,omitempty"`

	// Stall says why nothing moves. It is empty if something does, or if nothing is waiting.
	Stall string `json:"stall,omitempty"`
}

// Primary identifies a PostgreSQL server at one time.
type Primary struct {
	Address  string `json:"address"`
	SystemID string `json:"system_id"`
	Timeline uint32 `json:"timeline"`
}

const reportLeaderSQL = `
	INSERT INTO {schema}.outbox_source (source, leader)
	SELECT $1, $2
	WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $3 AND active_pid <> $4)
	ON CONFLICT (source) DO UPDATE SET leader = excluded.leader`

// ReportLeader stores a report, unless a process other than walsenderPID now holds the slot.
func (r Reports) ReportLeader(ctx context.Context, report LeaderReport, walsenderPID uint32) error {
	_, err := r.db.Exec(ctx, r.sql(reportLeaderSQL), pgx.QueryExecModeDescribeExec,
		r.source, report, report.Slot, walsenderPID)
	if err != nil {
		return fmt.Errorf("report leader state: %w", err)
	}

	return nil
}

const retractFailureSQL = `
	UPDATE {schema}.outbox_source
	SET leader = leader - ARRAY['state', 'code', 'reason', 'hint']
	WHERE source = $1 AND leader ->> 'code' = $2`

// RetractFailure removes a failure of one kind from the leader's report, once a command has resolved it. A
// forwarder that has exited over it cannot do that itself.
func (r Reports) RetractFailure(ctx context.Context, code fault.Code) error {
	if _, err := r.db.Exec(ctx, r.sql(retractFailureSQL), r.source, string(code)); err != nil {
		return fmt.Errorf("update the leader's report: %w", err)
	}

	return nil
}

// LastPrimary returns the server that the last leader was connected to, or the zero value.
func (r Reports) LastPrimary(ctx context.Context) (Primary, error) {
	state, err := r.ledger().Source.State(ctx)
	if err != nil || state.Leader == nil {
		return Primary{}, err
	}

	return state.Leader.Primary, nil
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
