package ledger

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// ErrConflict reports that the ledger has changed since the caller read it, or that the caller is no
// longer the leader.
var ErrConflict error = &fault.Error{
	Class: fault.Transient,
	Code:  fault.CodeReceiptConflict,
	What:  "the receipts of this source were changed concurrently",
}

// DB is a connection, pool or transaction.
type DB interface {
	Begin(ctx context.Context) (pgx.Tx, error)
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
}

// Ledger reads and writes the records of one source. It is safe for concurrent use if DB is.
type Ledger struct {
	DB     DB
	Schema string

	// Source is the name of the outbox in the stream, without the system identifier.
	Source string
}

// New returns the ledger of an outbox.
func New(db DB, outbox definition.Outbox) Ledger {
	return Ledger{DB: db, Schema: outbox.StateSchema, Source: outbox.Source}
}

// Expressions that several statements share.
const (
	systemIDSQL = `(SELECT system_identifier::text FROM pg_control_system())`

	// The control file reports a promotion only after the next checkpoint.
	timelineSQL = `('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint`

	// amongIDsSQL selects the ascending IDs in $2. The range makes the planner use the primary key even
	// without statistics.
	amongIDsSQL = `id = ANY ($2::bigint[]) AND id BETWEEN ($2::bigint[])[1] AND ($2::bigint[])[cardinality($2::bigint[])]`
)

func (l Ledger) sql(statement string) string {
	return strings.ReplaceAll(statement, "{schema}", pgx.Identifier{l.Schema}.Sanitize())
}

// exec runs a statement, and prefixes an error with the action.
func (l Ledger) exec(ctx context.Context, action, statement string, args ...any) error {
	if _, err := l.DB.Exec(ctx, l.sql(statement), append([]any{binaryMode}, args...)...); err != nil {
		return fmt.Errorf("%s: %w", action, err)
	}

	return nil
}

func (l Ledger) inTx(ctx context.Context, work func(Ledger) error) error {
	return pgx.BeginFunc(ctx, l.DB, func(tx pgx.Tx) error {
		return work(Ledger{DB: tx, Schema: l.Schema, Source: l.Source})
	})
}

// Head is the end of a source's ledger.
type Head struct {
	// ID is that of the newest receipt. Receipts that are written later have higher IDs.
	ID int64

	// Number is that of the leader's newest receipt.
	Number int64

	// IsOwing reports whether the leader has yet to publish events from the table.
	IsOwing bool

	// RequestLSN is the lowest LSN at which a request can be placed, or zero if none is waiting.
	RequestLSN pglogrepl.LSN
}

const headSQL = `
	SELECT (SELECT coalesce(max(id), 0) FROM {schema}.outbox_receipt WHERE source = $1),
	       (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = $1),
	       EXISTS (SELECT FROM {schema}.outbox_receipt WHERE source = $1 AND state = 'owed'),
	       (SELECT coalesce(min(greatest(not_before, '0/1')), '0/0')::text
	        FROM {schema}.outbox_receipt
	        WHERE source = $1 AND state = 'owed' AND last_position = '')`

// Head reads the end of the ledger. It is cheap enough to be polled.
func (l Ledger) Head(ctx context.Context) (Head, error) {
	var h Head
	if err := l.DB.QueryRow(ctx, l.sql(headSQL), l.Source).Scan(&h.ID, &h.Number, &h.IsOwing, &h.RequestLSN); err != nil {
		return Head{}, fmt.Errorf("read receipts: %w", err)
	}

	return h, nil
}

const (
	receiptColumnsSQL = `
		SELECT number, first_seq, last_seq, last_message_id, last_message_at, server_id, stream_created_at,
		       system_id, last_position, last_event_id, idle_at, stored_at
		FROM {schema}.outbox_receipt`

	latestSQL = receiptColumnsSQL + `
		WHERE source = $1 AND state = 'stored' AND number <= $2
		ORDER BY number DESC
		LIMIT 1`

	latestOnDiskSQL = receiptColumnsSQL + `
		WHERE source = $1 AND state = 'stored' AND number <= $2 AND (server_id = '' OR last_message_at < $3)
		ORDER BY number DESC
		LIMIT 1`
)

// Latest returns the newest stored receipt up to a number, without its events. It returns the zero
// Receipt if there is none.
func (l Ledger) Latest(ctx context.Context, maxNumber int64) (Receipt, error) {
	return l.readReceipt(ctx, latestSQL, l.Source, maxNumber)
}

// LatestOnDisk is like [Ledger.Latest], but considers only receipts whose mark has no ServerID, or
// whose last message was stored before syncedAt.
func (l Ledger) LatestOnDisk(ctx context.Context, maxNumber int64, syncedAt time.Time) (Receipt, error) {
	return l.readReceipt(ctx, latestOnDiskSQL, l.Source, maxNumber, syncedAt)
}

func (l Ledger) readReceipt(ctx context.Context, statement string, args ...any) (Receipt, error) {
	var (
		r                                  Receipt
		position                           []byte
		messageAt, streamCreatedAt, idleAt zeronull.Timestamptz
	)

	err := l.scanFirst(ctx, statement, args,
		&r.Number, &r.FirstSequence, &r.Mark.Sequence, &r.Mark.MessageID, &messageAt, &r.Mark.ServerID, &streamCreatedAt,
		&r.Mark.SystemID, &position, &r.Mark.EventID, &idleAt, &r.StoredAt)
	if err != nil {
		return Receipt{}, err
	}

	r.Mark.Position = parsePosition(position)
	r.Mark.MessageAt = time.Time(messageAt)
	r.Mark.StreamCreatedAt = time.Time(streamCreatedAt)
	r.IdleAt = time.Time(idleAt)

	return r, nil
}

// appendSQL also deletes the owed receipts that the new one supersedes. Should one of their events not
// have been republished, it is left without a receipt and the audit reports it.
const appendSQL = `
	WITH appended AS (
		INSERT INTO {schema}.outbox_receipt (
			source, state, number, event_ids, positions, has_copies, first_seq, last_seq,
			last_message_id, last_message_at, server_id, stream_created_at,
			system_id, last_position, last_event_id, idle_at, released_lsn)
		SELECT @source::text, 'stored', @number::bigint, @event_ids, @positions, @has_copies, @first_seq, @last_seq,
		       @message_id, @message_at, @server_id, @stream_created_at,
		       @system_id::text, @position, @event_id, @idle_at, @released_lsn::text::pg_lsn
		WHERE @number - 1 = (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = @source)
		  AND @timeline::bigint IN (0, ` + timelineSQL + `)
		ON CONFLICT (source, number) DO NOTHING
		RETURNING last_position
	), superseded AS (
		DELETE FROM {schema}.outbox_receipt
		WHERE source = @source AND state = 'owed' AND system_id = @system_id
		  AND last_position > '' AND last_position <= (SELECT last_position FROM appended)
	)
	SELECT FROM appended`

// Append stores a receipt. It returns [ErrConflict] unless r.Number directly follows the number of
// the newest receipt, and the server is on r.Timeline.
func (l Ledger) Append(ctx context.Context, r Receipt) error {
	ids, positions := packEvents(r.Events)

	result, err := l.DB.Exec(ctx, l.sql(appendSQL), binaryMode, pgx.StrictNamedArgs{
		"source":            l.Source,
		"number":            r.Number,
		"event_ids":         ids,
		"positions":         positions,
		"has_copies":        slices.ContainsFunc(r.Events, func(e Event) bool { return e.Republished != "" }),
		"first_seq":         r.FirstSequence,
		"last_seq":          r.Mark.Sequence,
		"message_id":        r.Mark.MessageID,
		"message_at":        zeronull.Timestamptz(r.Mark.MessageAt),
		"server_id":         r.Mark.ServerID,
		"stream_created_at": zeronull.Timestamptz(r.Mark.StreamCreatedAt),
		"system_id":         r.Mark.SystemID,
		"position":          appendPosition(nil, r.Mark.Position),
		"event_id":          NormalizeID(r.Mark.EventID),
		"idle_at":           zeronull.Timestamptz(r.IdleAt),
		"released_lsn":      r.ReleasedLSN.String(),
		"timeline":          r.Timeline,
	})
	if err != nil {
		return fmt.Errorf("write receipt: %w", err)
	}
	if result.RowsAffected() == 0 {
		return ErrConflict
	}

	return nil
}

// Rewound returns the empty receipt with which the log continues once the receipts after c.Valid
// have become [Owed] or [Skipped].
func (c Comparison) Rewound(state State) Receipt {
	r := Receipt{Number: c.Newest.Number + 1, Mark: c.Valid.Mark, IdleAt: c.Valid.IdleAt}

	// Whatever the restart of the server has taken is settled now. A message that is there remains at risk:
	// it may be a restored one whose receipt a failover has lost.
	if !c.isValidKept {
		r.Mark.ServerID = ""
	}

	// Skipped events must not be published even if the slot sends them again.
	if state == Skipped {
		r.Mark.SystemID = c.Newest.Mark.SystemID
		r.Mark.Position = c.Newest.Mark.Position
		r.Mark.EventID = c.Newest.Mark.EventID
	}

	return r
}

const (
	// Rows that were pruned are not missed when a new stream is filled ($5), but are after a rollback.
	rewindSQL = `
		UPDATE {schema}.outbox_receipt
		SET state = $2::text, pruned = pruned AND $5,
		    accepted_at = CASE WHEN $2::text = 'skipped' THEN now() END,
		    accepted_by = CASE WHEN $2::text = 'skipped' THEN session_user END
		WHERE source = $1 AND state = 'stored' AND number > $3 AND number <= $4`

	restartAuditSQL = `
		UPDATE {schema}.outbox_source
		SET audit_cursor = NULL, audit_revision = audit_revision + 1
		WHERE source = $1`
)

// Rewind atomically makes the receipts after c.Valid [Owed] or [Skipped], and appends c.Rewound(state).
// It returns [ErrConflict] if a receipt has been written since the comparison.
func (l Ledger) Rewind(ctx context.Context, c Comparison, state State) error {
	return l.inTx(ctx, func(tx Ledger) error {
		isRefill := c.Outcome == Recreated
		if err := tx.exec(ctx, "rewind receipts", rewindSQL, l.Source, state, c.Valid.Number, c.Newest.Number, isRefill); err != nil {
			return err
		}

		if err := tx.Append(ctx, c.Rewound(state)); err != nil {
			return err
		}

		return tx.exec(ctx, "reset the audit", restartAuditSQL, l.Source)
	})
}

// isRewrittenSQL compares the transaction that wrote the row with the one that wrote the receipt.
const isRewrittenSQL = `
	SELECT xmin <> stored_by::xid
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND number = $2`

// IsRewritten reports whether a receipt has been updated or loaded from a dump since it was stored.
func (l Ledger) IsRewritten(ctx context.Context, number int64) (isRewritten bool, err error) {
	err = l.scanFirst(ctx, isRewrittenSQL, []any{l.Source, number}, &isRewritten)

	return isRewritten, err
}
