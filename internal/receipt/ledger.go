package receipt

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// ErrConflict reports that the newest receipt is not the one that the caller has seen.
var ErrConflict error = &fault.Error{
	Class: fault.Transient,
	Code:  "receipt-conflict",
	What:  "the receipts of this source were changed concurrently",
	Hint:  "outbox-cdc status",
}

// DB is a connection, pool or transaction.
type DB interface {
	Begin(ctx context.Context) (pgx.Tx, error)
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

// Ledger reads and writes one source's rows in outbox_receipt and outbox_source. It is safe for
// concurrent use if DB is.
type Ledger struct {
	DB     DB
	Schema string

	// Source is the name of the outbox in the stream, without the system identifier.
	Source string
}

// NewLedger returns the ledger of an outbox.
func NewLedger(db DB, outbox config.Outbox) Ledger {
	return Ledger{DB: db, Schema: outbox.Table.Schema, Source: outbox.Source}
}

func (l Ledger) sql(statement string) string {
	return strings.ReplaceAll(statement, "{schema}", pgx.Identifier{l.Schema}.Sanitize())
}

const initSQL = `
	INSERT INTO {schema}.outbox_receipt (source, number, idle_at)
	SELECT $1::text, 1, CASE WHEN $2::boolean THEN now() END
	WHERE NOT EXISTS (SELECT FROM {schema}.outbox_receipt WHERE source = $1::text AND number > 0)
	ON CONFLICT DO NOTHING`

// Init writes an empty first receipt unless the source has one. The newest receipt is never
// deleted, so a source without one has never completed setup. Those of a backfill do not count.
//
// isNew asserts that the source has published nothing yet. Otherwise the first leader searches the
// whole stream for its messages.
func (l Ledger) Init(ctx context.Context, isNew bool) error {
	if _, err := l.DB.Exec(ctx, l.sql(initSQL), l.Source, isNew); err != nil {
		return fmt.Errorf("write first receipt: %w", err)
	}

	return nil
}

const latestSQL = `
	SELECT number, first_seq, last_seq, last_message_id, stream_created_at,
	       system_id, last_position, last_event_id, idle_at, stored_at
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'stored' AND number <= $2 AND last_seq <= $3
	ORDER BY number DESC
	LIMIT 1`

// Latest returns the newest receipt within both bounds that is neither void nor accepted, without
// its events. It returns the zero Receipt if there is none.
func (l Ledger) Latest(ctx context.Context, maxNumber int64, maxSequence uint64) (Receipt, error) {
	var (
		r                       Receipt
		position                []byte
		streamCreatedAt, idleAt zeronull.Timestamptz
	)

	err := l.DB.QueryRow(ctx, l.sql(latestSQL), l.Source, maxNumber, maxSequence).Scan(
		&r.Number, &r.FirstSequence, &r.Mark.Sequence, &r.Mark.MessageID, &streamCreatedAt,
		&r.Mark.SystemID, &position, &r.Mark.EventID, &idleAt, &r.StoredAt)
	if errors.Is(err, pgx.ErrNoRows) {
		return Receipt{}, nil
	}
	if err != nil {
		return Receipt{}, fmt.Errorf("read receipts: %w", err)
	}

	r.Mark.Position = parsePosition(position)
	r.Mark.StreamCreatedAt = time.Time(streamCreatedAt)
	r.IdleAt = time.Time(idleAt)

	return r, nil
}

// appendSQL also deletes the void receipts that the new one supersedes. Should one of their events
// not have been republished, it is left without a receipt and the audit reports it.
const appendSQL = `
	WITH appended AS (
		INSERT INTO {schema}.outbox_receipt (
			source, number, event_ids, positions, first_seq, last_seq, last_message_id,
			stream_created_at, system_id, last_position, last_event_id, idle_at)
		SELECT $1::text, $2::bigint, $3, $4, $5, $6, $7, $8, $9::text, $10, $11, $12
		WHERE $2 - 1 = (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = $1)
		ON CONFLICT (source, number) DO NOTHING
		RETURNING last_position
	), superseded AS (
		DELETE FROM {schema}.outbox_receipt
		WHERE source = $1 AND state = 'void' AND system_id = $9
		  AND last_position <= (SELECT last_position FROM appended)
	)
	SELECT FROM appended`

// Append stores a receipt. It returns [ErrConflict] unless r.Number directly follows the number of
// the newest receipt.
func (l Ledger) Append(ctx context.Context, r Receipt) error {
	ids, positions := packEvents(r.Events)

	// This mode sends the arrays in binary format, and does not keep a plan made for an empty table.
	result, err := l.DB.Exec(ctx, l.sql(appendSQL), pgx.QueryExecModeCacheDescribe,
		l.Source, r.Number, ids, positions, r.FirstSequence, r.Mark.Sequence, r.Mark.MessageID,
		zeronull.Timestamptz(r.Mark.StreamCreatedAt), r.Mark.SystemID, appendPosition(nil, r.Mark.Position),
		NormalizeID(r.Mark.EventID), zeronull.Timestamptz(r.IdleAt))
	if err != nil {
		return fmt.Errorf("write receipt: %w", err)
	}
	if result.RowsAffected() == 0 {
		return ErrConflict
	}

	return nil
}

// Rewound returns the empty receipt with which the log continues once the receipts after c.Valid
// have been given a new state.
func (c Comparison) Rewound(state State) Receipt {
	r := Receipt{Number: c.Newest.Number + 1, Mark: c.Valid.Mark, IdleAt: c.Valid.IdleAt}

	// Accepted events must not be published even if the slot sends them again.
	if state == Accepted {
		r.Mark.SystemID = c.Newest.Mark.SystemID
		r.Mark.Position = c.Newest.Mark.Position
		r.Mark.EventID = c.Newest.Mark.EventID
	}

	return r
}

const rewindSQL = `
	UPDATE {schema}.outbox_receipt
	SET state = $2
	WHERE source = $1
	  AND (state = 'stored' AND number > $3 AND number <= $4 OR state = 'void' AND $2::text = 'accepted')`

// deleteUnrestorableSQL deletes void receipts that are empty, or whose positions belong to another
// cluster. The rows of the latter become a gap, which recover closes.
const deleteUnrestorableSQL = `
	DELETE FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'void'
	  AND (positions = '' OR system_id <> (SELECT system_identifier::text FROM pg_control_system()))`

const resetCursorSQL = `
	UPDATE {schema}.outbox_source
	SET audit_cursor = NULL, audit_revision = audit_revision + 1
	WHERE source = $1`

// Rewind atomically gives the receipts after c.Valid a new state and appends c.Rewound(state).
// Accepted also applies to receipts that are already void. It returns [ErrConflict] if a receipt
// has been written since the comparison.
func (l Ledger) Rewind(ctx context.Context, c Comparison, state State) error {
	err := pgx.BeginFunc(ctx, l.DB, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, l.sql(rewindSQL), l.Source, string(state), c.Valid.Number, c.Newest.Number); err != nil {
			return err
		}

		// The new receipt must directly follow the newest one, which may be about to be deleted.
		if err := (Ledger{DB: tx, Schema: l.Schema, Source: l.Source}).Append(ctx, c.Rewound(state)); err != nil {
			return err
		}

		for _, statement := range []string{deleteUnrestorableSQL, resetCursorSQL} {
			if _, err := tx.Exec(ctx, l.sql(statement), l.Source); err != nil {
				return err
			}
		}

		return nil
	})
	if err != nil {
		return fmt.Errorf("mark receipts as %s: %w", state, err)
	}

	return nil
}

const lastVoidSQL = `
	SELECT last_position
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'void'
	ORDER BY last_position DESC
	LIMIT 1`

// LastVoid returns the position of the last event that is waiting to be republished, or the zero
// position if there is none.
func (l Ledger) LastVoid(ctx context.Context) (decode.Position, error) {
	var position []byte

	err := l.DB.QueryRow(ctx, l.sql(lastVoidSQL), l.Source).Scan(&position)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return decode.Position{}, fmt.Errorf("read void receipts: %w", err)
	}

	return parsePosition(position), nil
}

// voidAfterSQL returns one page of the void receipts of source $1 after position $2. A page is
// limited in both rows and bytes. It never separates receipts that end at the same position,
// because the next page starts after that position.
const voidAfterSQL = `
	WITH next AS (
		SELECT event_ids, positions, last_position, stored_at,
		       sum(length(positions)) OVER (
		           ORDER BY last_position RANGE UNBOUNDED PRECEDING EXCLUDE GROUP) AS preceding_bytes
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND state = 'void' AND last_position > $2
		ORDER BY last_position
		FETCH FIRST 500 ROWS WITH TIES
	)
	SELECT event_ids, positions, last_position, stored_at
	FROM next
	WHERE coalesce(preceding_bytes, 0) < 200000
	ORDER BY last_position`

// VoidAfter returns the next void receipts that end after a position, in order, up to about 10,000
// events. Only Events, Mark.Position and StoredAt are set. Receipts overlap if the stream was
// rolled back again during a restore.
func (l Ledger) VoidAfter(ctx context.Context, after decode.Position) ([]Receipt, error) {
	rows, err := l.DB.Query(ctx, l.sql(voidAfterSQL), l.Source, appendPosition(nil, after))
	if err != nil {
		return nil, fmt.Errorf("read void receipts: %w", err)
	}

	receipts, err := pgx.CollectRows(rows, scanVoid)
	if err != nil {
		return nil, fmt.Errorf("read void receipts: %w", err)
	}

	return receipts, nil
}

func scanVoid(row pgx.CollectableRow) (Receipt, error) {
	var (
		ids                     []string
		positions, lastPosition []byte
		storedAt                time.Time
	)

	if err := row.Scan(&ids, &positions, &lastPosition, &storedAt); err != nil {
		return Receipt{}, err
	}

	events, err := unpackEvents(ids, positions)
	if err != nil {
		return Receipt{}, err
	}

	return Receipt{Events: events, Mark: Mark{Position: parsePosition(lastPosition)}, StoredAt: storedAt}, nil
}
