package ledger

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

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

	// OthersDeleteRows is the fact that [Ledger.RecordDeletion] stores.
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

// SourceState reads the state of the source. Its phase is [PhaseNew] if it is unknown, and after an error.
func (l Ledger) SourceState(ctx context.Context) (SourceState, error) {
	s := SourceState{Phase: PhaseNew}

	err := l.DB.QueryRow(ctx, l.sql(sourceStateSQL), l.Source).Scan(
		&s.Phase, &s.Leader, &s.Table.SystemID, &s.Table.OID, &s.Table.OriginalOID, &s.Table.IsInOtherDatabase,
		&s.Publication, &s.RowIdentity, &s.Interruption, &s.OthersDeleteRows, &s.AuditCursor, &s.AuditRevision, &s.GapEvents)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return SourceState{Phase: PhaseNew}, fmt.Errorf("read state of source %q: %w", l.Source, err)
	}

	return s, nil
}

const createSourceSQL = `INSERT INTO {schema}.outbox_source (source) VALUES ($1) ON CONFLICT DO NOTHING`

func (l Ledger) createSource(ctx context.Context) error {
	return l.exec(ctx, "register source "+l.Source, createSourceSQL, l.Source)
}

const idBeforeSQL = `
	SELECT coalesce((SELECT id
	                 FROM {schema}.outbox_receipt
	                 WHERE source = $1 AND stored_at <= now() - make_interval(secs => $2)
	                 ORDER BY id DESC
	                 LIMIT 1), 0)`

// IDBefore returns the ID of the newest receipt that has at least the given age, or zero.
func (l Ledger) IDBefore(ctx context.Context, age time.Duration) (id int64, err error) {
	err = l.scanFirst(ctx, idBeforeSQL, []any{l.Source, age.Seconds()}, &id)

	return id, err
}

const saveAuditSQL = `
	UPDATE {schema}.outbox_source
	SET phase = $3, row_identity = $4, interruption = $5, audit_cursor = $6, audit_revision = audit_revision + 1
	WHERE source = $1 AND audit_revision = $2`

// SaveAudit stores the phase, the row identity, the interruption and the cursor. It returns [ErrConflict]
// if the state has changed since it was read, so that a slow audit cannot reopen a gap that has been closed.
func (l Ledger) SaveAudit(ctx context.Context, s SourceState) error {
	if err := l.createSource(ctx); err != nil {
		return err
	}

	result, err := l.DB.Exec(ctx, l.sql(saveAuditSQL), binaryMode,
		l.Source, s.AuditRevision, s.Phase, s.RowIdentity, s.Interruption, s.AuditCursor)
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
func (l Ledger) SaveDecision(ctx context.Context, phase Phase, rowIdentity string) error {
	if err := l.createSource(ctx); err != nil {
		return err
	}

	return l.exec(ctx, "save the state of source "+l.Source, saveDecisionSQL, l.Source, phase, rowIdentity)
}

const eraseSQL = `
	WITH receipts AS (
		DELETE FROM {schema}.outbox_receipt WHERE source = $1
	), gap AS (
		DELETE FROM {schema}.outbox_gap WHERE source = $1
	)
	DELETE FROM {schema}.outbox_source WHERE source = $1`

// Erase deletes everything that the ledger knows about the source.
func (l Ledger) Erase(ctx context.Context) error {
	return l.exec(ctx, "delete the receipts of source "+l.Source, eraseSQL, l.Source)
}
