package ledger

import (
	"context"
	"fmt"
)

// The audit is the leader's periodic comparison of the table with the receipts; see package
// reconcile. It holds no lock while it reads, so its result may be stale by the time it is saved:
//
//	audit    reads revision 5, and finds that row 7 has no receipt
//	recover  requests row 7, and raises the revision to 6
//	audit    tries to report row 7 as a gap under revision 5, and gets [ErrConflict]

// AuditCursor separates the rows that an audit has found to be delivered from newer ones.
type AuditCursor struct {
	// Column grows with time, as a serial ID does. Key is its highest audited value, as text.
	Column string `json:"column"`
	Key    string `json:"key"`

	// AfterID is a receipt after which the newer rows are expected to get theirs.
	AfterID int64 `json:"after_id"`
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
func (s Source) SaveDecision(ctx context.Context, phase SetupStage, rowIdentity string) error {
	if err := s.create(ctx); err != nil {
		return err
	}

	return s.exec(ctx, "save the state of source "+s.source, saveDecisionSQL, s.source, phase, rowIdentity)
}
