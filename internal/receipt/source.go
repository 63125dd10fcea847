package receipt

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dustin/go-humanize/english"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// SourceState is a source's row in outbox_source.
type SourceState struct {
	// Leader is nil if no leader has reported yet.
	Leader *LeaderReport

	// GapEvents is the number of rows that the last audit found neither in a receipt nor in the slot.
	GapEvents int64

	// AuditCursor is nil if the next audit has to check the whole table.
	AuditCursor *AuditCursor

	// AuditRevision changes whenever GapEvents or AuditCursor is written.
	AuditRevision int64
}

// LeaderReport is what the process that held the slot last has reported about itself.
type LeaderReport struct {
	Host   string    `json:"host"`
	Slot   string    `json:"slot"`
	Stream string    `json:"stream"`
	State  string    `json:"state"`
	Since  time.Time `json:"since"`

	// Mode is the publishing mode.
	Mode string `json:"mode,omitempty"`

	// Code, Reason and Hint describe the error that keeps the leader from delivering, if any.
	Code   fault.Code `json:"code,omitempty"`
	Reason string     `json:"reason,omitempty"`
	Hint   string     `json:"hint,omitempty"`

	// ReceiptError reports why receipts cannot be written. It is empty if they can.
	ReceiptError string `json:"receipt_error,omitempty"`

	// AuditError reports why the last audit failed, if that requires operator action.
	AuditError string `json:"audit_error,omitempty"`
}

// AuditCursor separates the rows that an audit has found to be delivered from newer ones.
type AuditCursor struct {
	// Key is the highest audited value of Column, as text.
	Column string `json:"column"`
	Key    string `json:"key"`

	// ReceiptsSince is the earliest time at which a newer row is expected to get its receipt.
	ReceiptsSince time.Time `json:"receipts_since"`
}

const sourceStateSQL = `
	SELECT leader, gap_events, audit_cursor, audit_revision
	FROM {schema}.outbox_source
	WHERE source = $1`

// SourceState returns the source's row, or the zero value if it has none.
func (l Ledger) SourceState(ctx context.Context) (SourceState, error) {
	var s SourceState

	err := l.DB.QueryRow(ctx, l.sql(sourceStateSQL), l.Source).Scan(&s.Leader, &s.GapEvents, &s.AuditCursor, &s.AuditRevision)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return SourceState{}, fmt.Errorf("read state of source %q: %w", l.Source, err)
	}

	return s, nil
}

const sourceOfSlotSQL = `
	SELECT source
	FROM {schema}.outbox_source
	WHERE leader->>'slot' = $1
	ORDER BY (leader->>'since')::timestamptz DESC
	LIMIT 1`

// SourceOfSlot returns the source name that the last leader of a slot used, or l.Source if no
// leader has reported.
func (l Ledger) SourceOfSlot(ctx context.Context, slot string) (string, error) {
	source := l.Source

	err := l.DB.QueryRow(ctx, l.sql(sourceOfSlotSQL), slot).Scan(&source)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return "", fmt.Errorf("read source of slot %s: %w", slot, err)
	}

	return source, nil
}

// ResolveSource returns the outbox with the leader's source name if DetectSource is set, and
// otherwise unchanged. Under any other name, every row would appear to be undelivered.
func ResolveSource(ctx context.Context, db DB, outbox config.Outbox) (config.Outbox, error) {
	if !outbox.DetectSource {
		return outbox, nil
	}

	source, err := NewLedger(db, outbox).SourceOfSlot(ctx, outbox.Slot)
	if err != nil {
		return outbox, err
	}
	outbox.Source = source

	return outbox, nil
}

const reportLeaderSQL = `
	INSERT INTO {schema}.outbox_source (source, leader)
	SELECT $1, $2
	WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $3 AND active_pid <> $4)
	ON CONFLICT (source) DO UPDATE SET leader = excluded.leader`

// ReportLeader stores a report, unless a process other than walsenderPID now holds the slot.
func (l Ledger) ReportLeader(ctx context.Context, report LeaderReport, walsenderPID uint32) error {
	_, err := l.DB.Exec(ctx, l.sql(reportLeaderSQL), pgx.QueryExecModeDescribeExec,
		l.Source, report, report.Slot, walsenderPID)
	if err != nil {
		return fmt.Errorf("report leader state: %w", err)
	}

	return nil
}

const saveAuditSQL = `
	INSERT INTO {schema}.outbox_source AS s (source, gap_events, audit_cursor, audit_revision)
	VALUES ($1, $2, $3, $4::bigint + 1)
	ON CONFLICT (source) DO UPDATE
	SET gap_events = excluded.gap_events,
	    audit_cursor = excluded.audit_cursor,
	    audit_revision = excluded.audit_revision
	WHERE s.audit_revision = $4`

// SaveAudit stores s.GapEvents and s.AuditCursor. It does nothing if either has been written since
// s was read, so that a slow audit cannot reopen a gap that recover has closed.
func (l Ledger) SaveAudit(ctx context.Context, s SourceState) error {
	_, err := l.DB.Exec(ctx, l.sql(saveAuditSQL), pgx.QueryExecModeDescribeExec,
		l.Source, s.GapEvents, s.AuditCursor, s.AuditRevision)
	if err != nil {
		return fmt.Errorf("save audit result: %w", err)
	}

	return nil
}

// GapError describes rows that have no receipt and that the slot will not deliver.
func GapError(rows int64) error {
	skipped := english.Plural(int(rows), "row", "")
	message := fmt.Sprintf("there is a gap: the slot has skipped %s for which there is no receipt", skipped)

	return fault.NewOperator(fault.CodeGap, message, fault.HintRecover, nil)
}

const closeGapSQL = `
	INSERT INTO {schema}.outbox_source AS s (source, audit_revision)
	VALUES ($1, 1)
	ON CONFLICT (source) DO UPDATE SET gap_events = 0, audit_revision = s.audit_revision + 1`

// CloseGap records that every row without a receipt has been queued or accepted.
func (l Ledger) CloseGap(ctx context.Context) error {
	if _, err := l.DB.Exec(ctx, l.sql(closeGapSQL), l.Source); err != nil {
		return fmt.Errorf("close gap: %w", err)
	}

	return nil
}
