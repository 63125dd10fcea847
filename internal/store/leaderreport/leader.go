package leaderreport

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// StateFailed is the [Report.State] of a leader that needs an operator.
const StateFailed = "failed"

// Report is what the process that held the slot last has reported about itself.
type Report struct {
	Host  string    `json:"host"`
	Slot  string    `json:"slot"`
	State string    `json:"state"`
	Since time.Time `json:"since"`

	// WalsenderPID is the server process through which the leader last held the slot.
	WalsenderPID uint32 `json:"walsender_pid,omitempty"`

	// Primary is the server that it was connected to.
	Primary Primary `json:"primary"`

	// Mode is the publishing mode.
	Mode string `json:"mode,omitempty"`

	Options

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

	// RetentionFailure is zero unless the leader's last attempt to prune has failed.
	RetentionFailure RetentionFailure `json:"retention_failure,omitzero"`

	Progress Progress `json:"progress,omitzero"`

	// IsSearching means that new events wait while the leader searches for rows that the slot has missed.
	IsSearching bool `json:"is_searching,omitempty"`

	// WaitingForStandbySince is zero unless events have waited too long for a synchronous standby server.
	WaitingForStandbySince time.Time `json:"waiting_for_standby_since,omitzero"`
}

// NeedsOperator reports whether the leader has stopped at an error that it cannot resolve.
func (r Report) NeedsOperator() bool {
	return r.State == StateFailed
}

// RetentionFailure says why a leader cannot prune, and what to do about it.
type RetentionFailure struct {
	Reason string `json:"reason"`
	Hint   string `json:"hint"`
}

// Options are the options of a leader on which the findings of the check command depend.
type Options struct {
	// Prunes means that it runs with --retention.
	Prunes bool `json:"prunes,omitempty"`

	// DisableRecovery means --recover=false, and DisableStandbyWait means --wait-for-standby=false.
	DisableRecovery    bool `json:"disable_recovery,omitempty"`
	DisableStandbyWait bool `json:"disable_standby_wait,omitempty"`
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
	INSERT INTO {schema}.outbox_source AS s (source, leader)
	VALUES ($1, $2)
	ON CONFLICT (source) DO UPDATE SET leader = excluded.leader
	WHERE s.leader -> 'walsender_pid' = excluded.leader -> 'walsender_pid'
	   OR NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $3 AND active_pid <> $4)`

// ReportLeader stores a report. If another process holds the slot by now, the report only replaces
// one with the same WalsenderPID. A former leader can thus say why it has stopped, but never
// overwrites the report of its successor.
func (s Store) ReportLeader(ctx context.Context, report Report) error {
	return pg.Exec(ctx, s.db.Conn, "report leader state", s.db.SQL(reportLeaderSQL), pgx.QueryExecModeDescribeExec,
		s.db.Source, report, report.Slot, report.WalsenderPID)
}

const lastReportSQL = `SELECT coalesce((SELECT leader FROM {schema}.outbox_source WHERE source = $1), '{}')`

// LastReport returns the stored report, or the zero value.
func (s Store) LastReport(ctx context.Context) (Report, error) {
	return pg.QueryValue[Report](ctx, s.db.Conn, "read the leader's report", s.db.SQL(lastReportSQL), s.db.Source)
}

const retractFailureSQL = `
	UPDATE {schema}.outbox_source
	SET leader = leader - ARRAY['state', 'code', 'reason', 'hint']
	WHERE source = $1 AND leader ->> 'code' = $2`

// RetractFailure removes the error with the given code from the stored report, once a command has
// fixed its cause. The forwarder cannot do that itself if the error has made it exit.
func (s Store) RetractFailure(ctx context.Context, code fault.Code) error {
	return pg.Exec(ctx, s.db.Conn, "update the leader's report", s.db.SQL(retractFailureSQL), s.db.Source, string(code))
}

// Store stores and reads the reports of one outbox. It is safe for concurrent use if its connection is.
type Store struct {
	db     statedb.DB
	outbox definition.Outbox
}

// New returns the Store of an outbox.
func New(conn statedb.Conn, outbox definition.Outbox) Store {
	return Store{db: statedb.New(conn, outbox), outbox: outbox}
}

// Summary is the state of an outbox as PostgreSQL records it: what the leader has last reported, and
// how much work waits for the leader or for an operator. The status is built from it.
type Summary struct {
	// Leader is zero if no leader has reported yet, and Failover is nil if there has been none.
	Leader   Report
	Failover *Failover

	ledger.Overview
}

// reportsSQL returns a row even for an unknown outbox.
const reportsSQL = `
	SELECT coalesce(leader, '{}'), failover
	FROM (SELECT) one_row
	LEFT JOIN {schema}.outbox_source ON source = $1`

// Summary reads the summary. It is cheap enough to be polled.
func (s Store) Summary(ctx context.Context) (summary Summary, err error) {
	// The leader reports what it has recorded. With the ledger read second, a failover that is reported as complete
	// always comes with its incidents.
	if err := s.db.QueryRow(ctx, reportsSQL, s.db.Source).Scan(&summary.Leader, &summary.Failover); err != nil {
		return Summary{}, fmt.Errorf("read the leader's report: %w", err)
	}

	summary.Overview, err = ledger.New(s.db.Conn, s.outbox).Reports.Overview(ctx)

	return summary, err
}
