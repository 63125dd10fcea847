package deadletter

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Resolution is how an operator has closed a dead letter.
type Resolution string

// The values of the column resolution.
const (
	Discarded Resolution = "discarded"
	Retried   Resolution = "retried"
)

// Selection names dead letters. An event ID stands for the newest dead letter of that event. The zero
// value selects all.
type Selection struct {
	Numbers  []int64
	EventIDs []string
}

// Len returns how many dead letters are named.
func (s Selection) Len() int {
	return len(s.Numbers) + len(s.EventIDs)
}

// countUnmatched returns how many names select none of the resolved dead letters. Several names can select
// the same one, such as its number and its event ID.
func (s Selection) countUnmatched(resolved []Resolved) (unmatched int) {
	hasNumber := map[int64]bool{}
	hasEventID := map[string]bool{}

	for _, deadLetter := range resolved {
		hasNumber[deadLetter.Number] = true
		hasEventID[deadLetter.EventID] = true
	}

	for _, number := range s.Numbers {
		if !hasNumber[number] {
			unmatched++
		}
	}

	for _, id := range s.EventIDs {
		if !hasEventID[id] {
			unmatched++
		}
	}

	return unmatched
}

// Resolved is a dead letter that has just been resolved.
type Resolved struct {
	Number int64

	// EventID is empty if the event has none.
	EventID string
}

// resolveSQL updates the open dead letters that are selected by number, or all of them, and the
// newest open one of each event ID.
const resolveSQL = `
	WITH open AS (
		SELECT id, event_id
		FROM {dead_letters}
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = @source::text
	), resolved AS (
		UPDATE {dead_letters}
		SET resolved_at = now(), resolution = @resolution::text
		WHERE resolved_at IS NULL AND id IN (
			SELECT id FROM open WHERE @all::boolean OR id = ANY (@numbers::bigint[])
			UNION
			SELECT max(id) FROM open WHERE event_id = ANY (@event_ids::text[]) GROUP BY event_id)
		RETURNING id, event_id
	)
	SELECT id, coalesce(event_id, '') FROM resolved ORDER BY id`

// Resolve resolves open dead letters and returns them, oldest first. It fails unless each that the
// selection names is open; the caller must then roll tx back.
func Resolve(ctx context.Context, tx pgx.Tx, outbox definition.Outbox, selection Selection, resolution Resolution) ([]Resolved, error) {
	// CollectRows returns the error.
	rows, _ := tx.Query(ctx, withTable(resolveSQL, outbox), pgx.StrictNamedArgs{
		"source":     outbox.Source,
		"resolution": string(resolution),
		"all":        selection.Len() == 0,
		"numbers":    selection.Numbers,
		"event_ids":  selection.EventIDs,
	})

	resolved, err := pgx.CollectRows(rows, pgx.RowToStructByPos[Resolved])
	if err != nil {
		return nil, fmt.Errorf("resolve dead letters: %w", err)
	}

	if unmatched := selection.countUnmatched(resolved); unmatched > 0 {
		message := fmt.Sprintf("%d of the %d dead letters are not open; nothing was changed", unmatched, selection.Len())

		return nil, fault.NewOperator(fault.CodeDeadLetterMissing, message, outbox.Command("dead-letter list"), nil)
	}

	return resolved, nil
}

const eraseSQL = `DELETE FROM {dead_letters} WHERE split_part(source, '/', 2) = $1::text`

// Erase deletes the dead letters of an outbox, whether open or resolved.
func Erase(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	if _, err := conn.Exec(ctx, withTable(eraseSQL, outbox), outbox.Source); err != nil {
		return fmt.Errorf("delete dead letters: %w", err)
	}

	return nil
}
