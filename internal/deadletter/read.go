package deadletter

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

const hintList = "outbox-cdc dead-letter list"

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
func Count(ctx context.Context, conn *pgx.Conn, outbox config.Outbox) (int64, error) {
	var count int64
	if err := conn.QueryRow(ctx, withTable(countSQL, outbox), outbox.Source).Scan(&count); err != nil {
		return 0, fmt.Errorf("count dead letters: %w", err)
	}

	return count, nil
}

const listSQL = `
	SELECT id, event_id, subject, position, reason_code, reason, dead_at
	FROM {dead_letters}
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text
	ORDER BY id
	LIMIT nullif($2::int, 0)`

// List returns the open dead letters, oldest first. A limit of zero returns all of them.
func List(ctx context.Context, conn *pgx.Conn, outbox config.Outbox, limit int) ([]Record, error) {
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
	WHERE split_part(source, '/', 2) = $1::text AND $2::text IN (id::text, event_id)
	ORDER BY id::text = $2::text DESC, id DESC
	LIMIT 1`

// Get returns a dead letter, whether open or resolved. The ID is its number or, failing that, an
// event ID, which selects the newest dead letter of that event.
func Get(ctx context.Context, conn *pgx.Conn, outbox config.Outbox, id string) (Record, error) {
	rows, err := conn.Query(ctx, withTable(getSQL, outbox), outbox.Source, id, outbox.Columns.Column(decode.FieldPayload))
	if err != nil {
		return Record{}, fmt.Errorf("read dead letter %s: %w", id, err)
	}

	record, err := pgx.CollectExactlyOneRow(rows, pgx.RowToStructByNameLax[Record])
	if errors.Is(err, pgx.ErrNoRows) {
		return Record{}, fault.NewOperator(fault.CodeDeadLetterMissing, "there is no dead letter "+id, hintList, nil)
	}
	if err != nil {
		return Record{}, fmt.Errorf("read dead letter %s: %w", id, err)
	}

	for _, value := range record.Event {
		if value == nil {
			record.PayloadTable = outbox.Table.String()
		}
	}

	return record, nil
}
