package deadletter

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Record is a stored dead letter.
type Record struct {
	ID         int64     `json:"id"`
	EventID    *string   `json:"event_id"`
	Subject    *string   `json:"subject"`
	Position   string    `json:"position"`
	ReasonCode string    `json:"reason_code"`
	Reason     string    `json:"reason"`
	DeadAt     time.Time `json:"dead_at"`

	// The remaining fields are set by Get, but not by List.
	Attempts   int        `json:"attempts,omitempty"`
	ResolvedAt *time.Time `json:"resolved_at,omitempty"`
	Resolution *string    `json:"resolution,omitempty"`
	Payload    *string    `json:"payload,omitempty"`

	// Event contains the copied values by column name. A nil value was too large to copy.
	Event map[string]*string `json:"event,omitempty"`

	// PayloadTable names the outbox table if the event was too large to copy.
	PayloadTable string `json:"payload_table,omitempty"`
}

const countSQL = `
	SELECT count(*)
	FROM {dead_letters}
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text`

// Count returns the number of open dead letters.
func Count(ctx context.Context, conn *pg.Conn, outbox config.Outbox) (int64, error) {
	var count int64
	if err := conn.QueryRow(ctx, withTable(countSQL, outbox), outbox.Source).Scan(&count); err != nil {
		return 0, fmt.Errorf("count dead letters: %w", err)
	}

	return count, nil
}

const openEventIDsSQL = `
	WITH page AS (
		SELECT id, event_id
		FROM {dead_letters}
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text AND event_id IS NOT NULL AND id > $2
		ORDER BY id
		LIMIT 5000
	)
	SELECT coalesce(max(id), 0), array_agg(event_id) FROM page`

// querier is a connection, pool or transaction.
type querier interface {
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

// OpenEventIDs yields the event IDs of a source's open dead letters, in pages.
func OpenEventIDs(ctx context.Context, db querier, schema, source string) iter.Seq2[[]string, error] {
	query := withTable(openEventIDsSQL, config.Outbox{StateSchema: schema})

	return func(yield func([]string, error) bool) {
		for lastID := int64(0); ; {
			var ids []string
			if err := db.QueryRow(ctx, query, source, lastID).Scan(&lastID, &ids); err != nil {
				yield(nil, fmt.Errorf("list dead letters: %w", err))
				return
			}

			if len(ids) == 0 || !yield(ids, nil) {
				return
			}
		}
	}
}

const listSQL = `
	SELECT id, event_id, subject, position, reason_code, reason, dead_at
	FROM {dead_letters}
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text
	ORDER BY id
	LIMIT nullif($2::int, 0)`

// List returns the open dead letters, oldest first. A limit of zero returns all of them.
func List(ctx context.Context, conn *pg.Conn, outbox config.Outbox, limit int) ([]Record, error) {
	rows, err := conn.Query(ctx, withTable(listSQL, outbox), outbox.Source, limit)
	if err != nil {
		return nil, fmt.Errorf("list dead letters: %w", err)
	}

	records, err := pgx.CollectRows(rows, pgx.RowToStructByNameLax[Record])
	if err != nil {
		return nil, fmt.Errorf("list dead letters: %w", err)
	}

	return records, nil
}

const getSQL = `
	SELECT id, event_id, subject, position, reason_code, reason, dead_at,
	       attempts, resolved_at, resolution, event, event->>$3::text AS payload
	FROM {dead_letters}
	WHERE split_part(source, '/', 2) = $1::text AND (id = ANY ($2::bigint[]) OR event_id = ANY ($4::text[]))
	ORDER BY id DESC
	LIMIT 1`

// Get returns the newest dead letter that the selection names, whether open or resolved.
func Get(ctx context.Context, conn *pg.Conn, outbox config.Outbox, selection Selection) (Record, error) {
	rows, err := conn.Query(ctx, withTable(getSQL, outbox),
		outbox.Source, selection.Numbers, outbox.Columns.Column(decode.FieldPayload), selection.EventIDs)
	if err != nil {
		return Record{}, fmt.Errorf("read dead letter: %w", err)
	}

	record, err := pgx.CollectExactlyOneRow(rows, pgx.RowToStructByNameLax[Record])
	if errors.Is(err, pgx.ErrNoRows) {
		return Record{}, fault.NewOperator(fault.CodeDeadLetterMissing, "there is no such dead letter", outbox.Command("dead-letter list"), nil)
	}
	if err != nil {
		return Record{}, fmt.Errorf("read dead letter: %w", err)
	}

	for _, value := range record.Event {
		if value == nil {
			record.PayloadTable = outbox.Table.String()
		}
	}

	return record, nil
}
