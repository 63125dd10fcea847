package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// StoredDeadLetter is a row of the table. A list leaves out what is optional in JSON.
type StoredDeadLetter struct {
	ID         int64              `json:"id"`
	EventID    *string            `json:"event_id"`
	Subject    *string            `json:"subject"`
	Position   string             `json:"position"`
	ReasonCode string             `json:"reason_code"`
	Reason     string             `json:"reason"`
	DeadAt     time.Time          `json:"dead_at"`
	Attempts   int                `json:"attempts,omitempty"`
	ResolvedAt *time.Time         `json:"resolved_at,omitempty"`
	Resolution *string            `json:"resolution,omitempty"`
	Payload    *string            `json:"payload,omitempty"`
	Event      map[string]*string `json:"event,omitempty"` // by column

	// PayloadTable names the outbox table if the event was too large to copy.
	PayloadTable string `json:"payload_table,omitempty"`
}

const listed = "SELECT id, event_id, subject, position, reason_code, reason, dead_at"

// ListDeadLetters returns the open dead letters of an outbox by its name in the stream, oldest first. Limit 0 is none.
func (o Outbox) ListDeadLetters(ctx context.Context, conn *pgx.Conn, sourceName string, limit int) ([]StoredDeadLetter, error) {
	rows, err := conn.Query(ctx, listed+" FROM "+o.deadLetters()+" WHERE "+openOfSource+" ORDER BY id LIMIT nullif($2::int, 0)",
		sourceName, limit)
	if err != nil {
		return nil, fmt.Errorf("list dead letters: %w", err)
	}
	list, err := pgx.CollectRows(rows, pgx.RowToStructByNameLax[StoredDeadLetter])
	if err != nil {
		return nil, fmt.Errorf("list dead letters: %w", err)
	}
	return list, nil
}

// DeadLetter returns one with all that is stored of it, resolved or not. The ID is its number or the event id.
func (o Outbox) DeadLetter(ctx context.Context, conn *pgx.Conn, sourceName, id string) (d StoredDeadLetter, err error) {
	rows, err := conn.Query(ctx, listed+", attempts, resolved_at, resolution, event, event->>$3::text AS payload FROM "+o.deadLetters()+
		" WHERE "+ofSource+" AND $2::text IN (id::text, event_id) ORDER BY id::text = $2::text DESC, id DESC LIMIT 1",
		sourceName, id, o.Columns.Column(decode.FieldPayload))
	if err == nil {
		d, err = pgx.CollectExactlyOneRow(rows, pgx.RowToStructByNameLax[StoredDeadLetter])
	}
	if errors.Is(err, pgx.ErrNoRows) {
		return d, fault.NewOperator("dead-letter-missing", "there is no dead letter "+id, "outbox-cdc dead-letter list", nil)
	}
	if err != nil {
		return d, fmt.Errorf("read dead letter %s: %w", id, err)
	}

	for _, value := range d.Event {
		if value == nil {
			d.PayloadTable = o.Table.String()
		}
	}

	return d, nil
}

// DiscardDeadLetters resolves open dead letters: their events are never published. IDs are as in RetryDeadLetters.
func (o Outbox) DiscardDeadLetters(ctx context.Context, conn *pgx.Conn, sourceName string, ids []string) (discarded int64, err error) {
	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		numbers, err := o.resolve(ctx, tx, "discarded", sourceName, ids)
		discarded = int64(len(numbers))
		return err
	})
	return discarded, err
}

// resolve marks open dead letters and returns their numbers. It fails unless there is one for each ID.
func (o Outbox) resolve(ctx context.Context, tx pgx.Tx, resolution, sourceName string, ids []string) (numbers []int64, err error) {
	sql := "UPDATE " + o.deadLetters() + " SET resolved_at = now(), resolution = '" + resolution + "' WHERE " + openOfSource
	args := []any{sourceName}
	if len(ids) > 0 { // the number counts first: event ids may be numbers too
		sql += " AND id IN (SELECT (SELECT id FROM " + o.deadLetters() + " WHERE " + openOfSource +
			" AND named IN (id::text, event_id) ORDER BY id::text = named DESC, id DESC LIMIT 1) FROM unnest($2::text[]) named)"
		args = append(args, ids)
	}
	rows, err := tx.Query(ctx, sql+" RETURNING id", args...)
	if err == nil {
		numbers, err = pgx.CollectRows(rows, pgx.RowTo[int64])
	}
	if err != nil {
		return nil, fmt.Errorf("resolve dead letters: %w", err)
	}
	if len(numbers) < len(ids) {
		what := fmt.Sprintf("%d of the %d dead letters are not open, nothing was done", len(ids)-len(numbers), len(ids))
		return nil, fault.NewOperator("dead-letter-missing", what, "outbox-cdc dead-letter list", nil)
	}
	return numbers, nil
}
