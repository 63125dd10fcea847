package ledger

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// Source keeps what is known about a source as a whole: how far its setup has got, which table and slot its
// receipts refer to, and where the audit stands.
type Source struct{ store }

// Phase is how far the setup of a source has got.
type Phase string

const (
	// PhaseNew means that no command has decided about the rows that predate the outbox. A row without a
	// receipt may be one that another program has published long ago.
	PhaseNew Phase = "new"

	// PhaseBackfillChosen means that every row without a receipt is to be published.
	PhaseBackfillChosen Phase = "backfill-chosen"

	// PhaseReady means that the source has also had a slot.
	PhaseReady Phase = "ready"
)

// RequireBackfill fails if the table has rows, and no backfill has decided about those that predate setup.
func (p Phase) RequireBackfill(outbox definition.Outbox, hasRows bool) error {
	if p != PhaseNew || !hasRows {
		return nil
	}

	message := fmt.Sprintf("table %s already has rows: choose which of them to publish "+
		"with --backfill all, --backfill none or --backfill-where SQL", outbox.Table)

	// Without a choice, setup changes nothing, and suggests one.
	return fault.NewOperator(fault.CodeBackfillMissing, message, outbox.Command("setup"), nil)
}

// SourceState is what the ledger knows about a source as a whole.
type SourceState struct {
	Phase Phase

	// Leader is nil if no leader has reported yet.
	Leader *LeaderReport

	// GapEvents is the size of the reported gap.
	GapEvents int64

	// Table is the one whose rows the receipts name.
	Table RecordedTable

	// Publication is the version in the fingerprint as of the last session. RowIdentity is as of the last
	// comparison of the whole table. Either is empty before the first.
	Publication string
	RowIdentity string

	// Interruption is the most certain one since that comparison.
	Interruption Interruption

	// OthersDeleteRows is the fact that [Deletions.Record] stores.
	OthersDeleteRows bool

	// AuditCursor is nil if the next audit has to check the whole table.
	AuditCursor *AuditCursor

	// AuditRevision changes whenever the result of an audit in progress becomes stale.
	AuditRevision int64
}

// Identifies reports whether the receipts refer to the rows of the table as it is now. After a change of
// the event ID or the row filter, a row without a receipt may well have been delivered.
func (s SourceState) Identifies(current outboxtable.Fingerprint) bool {
	return s.RowIdentity == "" || s.RowIdentity == current.RowIdentity
}

// AuditCursor separates the rows that an audit has found to be delivered from newer ones.
type AuditCursor struct {
	// Key is the highest audited value of Column, as text.
	Column string `json:"column"`
	Key    string `json:"key"`

	// AfterID is a receipt after which the newer rows are expected to get theirs.
	AfterID int64 `json:"after_id"`
}

const sourceStateSQL = `
	SELECT phase, leader, system_id, coalesce(table_class::oid, 0), table_oid, database_oid <> ` + databaseOIDSQL + `,
	       publication, row_identity, interruption, others_delete_rows, audit_cursor, audit_revision,
	       (SELECT coalesce(sum(events), 0) FROM {schema}.outbox_gap WHERE source = $1)
	FROM {schema}.outbox_source
	WHERE source = $1`

// State reads the state of the source. Its phase is [PhaseNew] if it is unknown, and after an error.
func (s Source) State(ctx context.Context) (SourceState, error) {
	state := SourceState{Phase: PhaseNew}

	err := s.db.QueryRow(ctx, s.sql(sourceStateSQL), s.source).Scan(
		&state.Phase, &state.Leader, &state.Table.SystemID, &state.Table.OID, &state.Table.OriginalOID, &state.Table.IsInOtherDatabase,
		&state.Publication, &state.RowIdentity, &state.Interruption, &state.OthersDeleteRows,
		&state.AuditCursor, &state.AuditRevision, &state.GapEvents)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return SourceState{Phase: PhaseNew}, fmt.Errorf("read state of source %q: %w", s.source, err)
	}

	return state, nil
}

const createSourceSQL = `INSERT INTO {schema}.outbox_source (source) VALUES ($1) ON CONFLICT DO NOTHING`

func (s Source) create(ctx context.Context) error {
	return s.exec(ctx, "register source "+s.source, createSourceSQL, s.source)
}

const saveAuditSQL = `
	UPDATE {schema}.outbox_source
	SET phase = $3, row_identity = $4, interruption = $5, audit_cursor = $6, audit_revision = audit_revision + 1
	WHERE source = $1 AND audit_revision = $2`

// SaveAudit stores the phase, the row identity, the interruption and the cursor. It returns [ErrConflict]
// if the state has changed since it was read, so that a slow audit cannot reopen a gap that has been closed.
func (s Source) SaveAudit(ctx context.Context, state SourceState) error {
	if err := s.create(ctx); err != nil {
		return err
	}

	result, err := s.db.Exec(ctx, s.sql(saveAuditSQL), binaryMode,
		s.source, state.AuditRevision, state.Phase, state.RowIdentity, state.Interruption, state.AuditCursor)
	if err != nil {
		return fmt.Errorf("save audit result: %w", err)
	}
	if result.RowsAffected() == 0 {
		return ErrConflict
	}

	return nil
}

const saveDecisionSQL = `
	UPDATE {schema}.outbox_source
	SET phase = $2, row_identity = $3, audit_revision = audit_revision + 1
	WHERE source = $1`

// SaveDecision records that a command has settled rows under a row identity, and the phase that this
// leaves the source in. An audit in progress becomes stale.
func (s Source) SaveDecision(ctx context.Context, phase Phase, rowIdentity string) error {
	if err := s.create(ctx); err != nil {
		return err
	}

	return s.exec(ctx, "save the state of source "+s.source, saveDecisionSQL, s.source, phase, rowIdentity)
}

const recordSlotSQL = `
	UPDATE {schema}.outbox_source
	SET confirmed_lsn = $2::text::pg_lsn, walsender_pid = NULL, timeline = ` + timelineSQL + `,
	    publication = $3, interruption = $4
	WHERE source = $1`

// RecordSlot records where a new slot starts. The interruption is [Uninterrupted] if every row before that is
// settled or in the reported gap, and [Certain] if only the recent rows have been compared.
func (s Source) RecordSlot(ctx context.Context, startLSN pglogrepl.LSN, current outboxtable.Fingerprint, remaining Interruption) error {
	if err := s.exec(ctx, "record the slot", recordSlotSQL, s.source, startLSN.String(), current.Publication, remaining); err != nil {
		return err
	}

	return s.RecordTable(ctx, current)
}
