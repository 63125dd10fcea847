package ledger

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// Interruption is anything that may have made the slot miss rows. It is stored until the whole table has been
// compared with the receipts. Only a gap that it explains is closed without an operator.
type Interruption int16

// The values are stored, and a higher one overrides a lower one.
const (
	// Uninterrupted means that the slot is where a leader has left it.
	Uninterrupted Interruption = iota

	// Suspected means that the slot is ahead of the record of a leader that has not stopped cleanly. That is
	// normal after a crash, because a leader confirms WAL without events and records that only when it stops.
	Suspected

	// Certain means that the slot was replaced or moved, the publication altered, or the table replaced.
	Certain
)

// Sessions records where each leader finds the slot, and where it leaves it. A slot that is found further on
// than it was left has been moved by another program, which is an [Interruption].
type Sessions struct{ store }

// Session identifies a leader's hold on the slot.
type Session struct {
	Slot         string
	WalsenderPID uint32
	Timeline     uint32

	// StartLSN is where the slot was when the session acquired it. StartTimeline is the timeline of the WAL
	// just before that.
	StartLSN      pglogrepl.LSN
	StartTimeline uint32
}

// recordedLSNSQL is how far a leader is known to have confirmed the slot of source s.
const recordedLSNSQL = `
	greatest(s.confirmed_lsn, (
		SELECT CASE WHEN system_id = ` + systemIDSQL + ` THEN released_lsn END
		FROM {schema}.outbox_receipt
		WHERE source = s.source AND number IS NOT NULL
		ORDER BY number DESC
		LIMIT 1))`

// acquireSQL and resumeSQL write an [Interruption] as a number: 1 is suspected, and 2 is certain.
const acquireSQL = `
	UPDATE {schema}.outbox_source s
	SET interruption = greatest(interruption, CASE
	        WHEN @lsn::text::pg_lsn <= ` + recordedLSNSQL + ` THEN 0
	        WHEN timeline = 0 THEN 1                       -- The slot was created by SQL, and is new.
	        WHEN walsender_pid IS NULL THEN 2              -- It has advanced since a leader stopped cleanly.
	        WHEN @start_timeline::bigint > timeline THEN 2 -- It is beyond the switch point of a failover.
	        ELSE 1
	    END),
	    confirmed_lsn = greatest(@lsn::text::pg_lsn, ` + recordedLSNSQL + `),
	    walsender_pid = @pid::bigint,
	    timeline = @timeline::bigint,
	    audit_revision = audit_revision + 1
	WHERE source = @source AND @timeline::bigint = ` + timelineSQL

// Acquire records that a session holds the slot, and stores an interruption if the slot has moved. It must
// precede the session's first confirmation, which would otherwise be taken for such a move. It returns
// [ErrConflict] if the server is no longer on the session's timeline.
func (s Sessions) Acquire(ctx context.Context, session Session) error {
	if err := s.ledger().Source.create(ctx); err != nil {
		return err
	}

	result, err := s.db.Exec(ctx, s.sql(acquireSQL), binaryMode, pgx.StrictNamedArgs{
		"source":         s.source,
		"lsn":            session.StartLSN.String(),
		"start_timeline": session.StartTimeline,
		"pid":            session.WalsenderPID,
		"timeline":       session.Timeline,
	})
	if err != nil {
		return fmt.Errorf("record the start of the session: %w", err)
	}
	if result.RowsAffected() == 0 {
		return ErrConflict
	}

	return nil
}

const releaseSQL = `
	UPDATE {schema}.outbox_source
	SET confirmed_lsn = greatest(confirmed_lsn, $2::text::pg_lsn), walsender_pid = NULL
	WHERE source = $1 AND walsender_pid = $3::bigint AND $4::bigint = ` + timelineSQL

// Release records that a session has stopped cleanly, and how far it has confirmed the slot. It does nothing if
// another session has called [Sessions.Acquire] since, because that one may be advancing the slot.
func (s Sessions) Release(ctx context.Context, session Session, confirmedLSN pglogrepl.LSN) error {
	return s.exec(ctx, "record the confirmed LSN", releaseSQL, s.source, confirmedLSN.String(), session.WalsenderPID, session.Timeline)
}

// resumeSQL forgets the recorded LSN if the publication differs, as it does in another cluster.
const resumeSQL = `
	UPDATE {schema}.outbox_source
	SET interruption = greatest(interruption, CASE
	        WHEN publication NOT IN ('', @publication) THEN 2
	        WHEN publication = '' OR row_identity <> @row_identity THEN 1
	        ELSE 0
	    END),
	    confirmed_lsn = CASE WHEN publication = @publication THEN confirmed_lsn ELSE @lsn::text::pg_lsn END,
	    publication = @publication,
	    row_identity = coalesce(nullif(row_identity, ''), @row_identity),
	    audit_revision = audit_revision + 1
	WHERE source = @source AND @timeline::bigint = ` + timelineSQL + `
	RETURNING pg_current_wal_flush_lsn()::text`

// postponeCopiesSQL makes the requested copies follow every event that a former leader may still be sending.
// Such a message would raise the high-water mark past them. A recovery takes that risk in order to go first,
// because the audit finds its rows again.
const postponeCopiesSQL = `
	UPDATE {schema}.outbox_receipt
	SET not_before = pg_current_wal_lsn()
	WHERE source = $1 AND state = 'owed' AND last_position = '' AND reason NOT IN ('recover', 'backfill')
	  AND not_before < pg_current_wal_lsn()`

// Resumption is how a session has to begin.
type Resumption struct {
	// IsInterrupted means that an interruption is stored.
	IsInterrupted bool

	// FormerTableLSN is zero unless the receipts name the rows of a former table. The slot then has no events of
	// that table after this LSN.
	FormerTableLSN pglogrepl.LSN
}

// Resume continues after [Sessions.Acquire], for a session that is going to publish. It stores an interruption if
// the fingerprint has changed. That overwrites the evidence of a restore, so the identity of the database must
// have been checked.
func (s Sessions) Resume(ctx context.Context, session Session, current outboxtable.Fingerprint) (Resumption, error) {
	var endLSN pglogrepl.LSN

	err := s.db.QueryRow(ctx, s.sql(resumeSQL), binaryMode, pgx.StrictNamedArgs{
		"source":       s.source,
		"lsn":          session.StartLSN.String(),
		"publication":  current.Publication,
		"row_identity": current.RowIdentity,
		"timeline":     session.Timeline,
	}).Scan(&endLSN)
	if errors.Is(err, pgx.ErrNoRows) {
		return Resumption{}, ErrConflict
	}
	if err != nil {
		return Resumption{}, fmt.Errorf("record the start of the session: %w", err)
	}

	if err := s.exec(ctx, "postpone requests", postponeCopiesSQL, s.source); err != nil {
		return Resumption{}, err
	}

	state, err := s.ledger().Source.State(ctx)
	if err != nil {
		return Resumption{}, err
	}

	if state.NamesFormerTable(current) {
		return Resumption{IsInterrupted: true, FormerTableLSN: endLSN}, nil
	}

	return Resumption{IsInterrupted: state.Interruption != Uninterrupted}, s.ledger().Source.RecordTable(ctx, current)
}
