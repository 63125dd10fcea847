package ledger

import (
	"context"
)

// SaveAudit stores the result of an audit. It saves the fields Stage, RowIdentity, Interruption and
// AuditCursor.
//
// An audit holds no lock while it reads, so SaveAudit uses state.AuditRevision for optimistic
// locking, and returns [statedb.ErrConflict] if the result is stale:
//
//	audit    reads revision 5, and finds that row 7 is undelivered
//	recover  queues row 7 for publishing, and raises the revision to 6
//	audit    tries to report row 7 under revision 5, and gets statedb.ErrConflict
func (s Source) SaveAudit(ctx context.Context, state SourceState) error {
	if err := s.create(ctx); err != nil {
		return err
	}

	return s.db.ExecOrConflict(ctx, "save the result of the search for missing events", saveAuditSQL,
		s.source, state.AuditRevision, state.Stage, state.RowIdentity, state.Interruption, state.AuditCursor)
}

const saveAuditSQL = `
	UPDATE {schema}.outbox_source
	SET phase = $3, row_identity = $4, interruption = $5, audit_cursor = $6, audit_revision = audit_revision + 1
	WHERE source = $1 AND audit_revision = $2`

// AuditCursor is where an audit has stopped, so that the next audit has to check only newer rows.
type AuditCursor struct {
	// Column grows with time, as a serial ID does. Key is its highest audited value, as text.
	Column string `json:"column"`
	Key    string `json:"key"`

	// AfterID is a receipt ID. The deliveries of the newer rows are recorded in later receipts.
	AfterID int64 `json:"after_id"`
}

const saveDecisionSQL = `
	UPDATE {schema}.outbox_source
	SET phase = $2, row_identity = $3, audit_revision = audit_revision + 1
	WHERE source = $1`

// SaveDecision records that a command has queued or skipped undelivered rows, which makes the result
// of any audit in progress stale. The arguments become [SourceState.Stage] and
// [SourceState.RowIdentity].
func (s Source) SaveDecision(ctx context.Context, stage SetupStage, rowIdentity string) error {
	if err := s.create(ctx); err != nil {
		return err
	}

	return s.db.Exec(ctx, "save the state of source "+s.source, saveDecisionSQL, s.source, stage, rowIdentity)
}

// restartAuditSQL makes the next audit check the whole table, and the result of one in progress stale.
const restartAuditSQL = `
	UPDATE {schema}.outbox_source
	SET audit_cursor = NULL, audit_revision = audit_revision + 1
	WHERE source = $1`

const forgetCursorSQL = `UPDATE {schema}.outbox_source SET audit_cursor = NULL WHERE source = $1 AND audit_cursor IS NOT NULL`

// ForgetAuditCursor makes the next audit check the whole table. Call it after queuing rows that precede the cursor, so
// that the audit finds those rows again if they are never delivered.
func (s Source) ForgetAuditCursor(ctx context.Context) error {
	return s.db.Exec(ctx, "restart the search for missing events", forgetCursorSQL, s.source)
}
