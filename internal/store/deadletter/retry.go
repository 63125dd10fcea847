package deadletter

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// A retry uses the current row of an event. The copy in its dead letter serves if the row is gone, or if
// its payload has been cleared.

// hasCompleteCopySQL is false if the payload of dead letter d was too large to copy. It is also false if
// d has no payload, but has columns other than the mapped ones, $2: it was made under another mapping.
const hasCompleteCopySQL = `
	(d.event->>{payload_key} IS NOT NULL OR coalesce(NOT d.event ? {payload_key} AND d.event - $2::text[] = '{}', true))`

const (
	unretryableSQL = `
		SELECT array_agg(d.id ORDER BY d.id)
		FROM {dead_letters} d
		WHERE d.id = ANY ($1::bigint[])
		  AND NOT ` + hasCompleteCopySQL + `
		  AND NOT EXISTS (
			SELECT
			FROM {outbox} o
			WHERE o.{id_column} = (d.event->>{id_key})::{id_type}
			  AND (o.{payload_column} IS NOT NULL OR NOT d.event ? {payload_key}))`

	readCopySQL = `
		SELECT d.ctid, {columns}
		FROM {dead_letters} d
		WHERE d.id = $1 AND ` + hasCompleteCopySQL
)

// CheckRetryable returns an error if neither the row nor the copy of a dead letter has its payload.
func CheckRetryable(ctx context.Context, tx pgx.Tx, outbox definition.Outbox, table outboxtable.Table, deadLetters []Resolved) error {
	query, err := retrySQL(unretryableSQL, outbox, table)
	if err != nil {
		return err
	}

	numbers := make([]int64, len(deadLetters))
	for i, d := range deadLetters {
		numbers[i] = d.Number
	}

	var unretryable []int64
	if err := tx.QueryRow(ctx, query, numbers, outbox.MappedColumns()).Scan(&unretryable); err != nil {
		return fmt.Errorf("find the rows of dead letters: %w", err)
	}

	if len(unretryable) == 0 {
		return nil
	}

	list := make([]string, len(unretryable))
	for i, number := range unretryable {
		list[i] = strconv.FormatInt(number, 10)
	}

	message := fmt.Sprintf("nothing was retried: dead letter %s has no copy of column %s, and no row of %s has the value",
		strings.Join(list, ", "), outbox.Columns.Column(decode.FieldPayload), outbox.Table)
	hint := outbox.Command("dead-letter discard --number " + strings.Join(list, " --number "))

	return fault.NewOperator(fault.CodeDeadLetterPayloadMissing, message, hint, nil)
}

// ReadCopy returns the event that a dead letter has copied, without a position. It returns nil if there is
// no such dead letter, or if its copy is incomplete or no longer fits the table.
func ReadCopy(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, table outboxtable.Table, number int64) (*decode.Event, error) {
	query, err := retrySQL(readCopySQL, outbox, table)
	if err != nil {
		return nil, err
	}

	events, err := table.QueryEvents(ctx, conn, query, number, outbox.MappedColumns())
	if outboxtable.IsInvalidValue(err) {
		return nil, nil
	}
	if err != nil || len(events) == 0 {
		return nil, err
	}

	return events[0], nil
}

// retrySQL substitutes the placeholders of the statements above.
func retrySQL(statement string, outbox definition.Outbox, table outboxtable.Table) (string, error) {
	id, err := table.Column(decode.FieldEventID)
	if err != nil {
		return "", err
	}

	payload, err := table.Column(decode.FieldPayload)
	if err != nil {
		return "", err
	}

	return table.SQL(statement,
		"{dead_letters}", withPresentNames(outbox),
		"{columns}", table.ColumnList(copiedValue),
		"{id_key}", id.Literal,
		"{payload_column}", payload.Identifier,
		"{payload_key}", payload.Literal,
	), nil
}

const withPresentNamesSQL = `(
	SELECT ctid, id, (SELECT jsonb_object_agg(coalesce(%s::jsonb->>key, key), value) FROM jsonb_each(event)) AS event
	FROM %s)`

// withPresentNames returns the dead letters as a subquery. A copy has the column names of the time it was made.
func withPresentNames(outbox definition.Outbox) string {
	presentNames := map[string]string{}

	for _, mapped := range outbox.Columns.Columns() {
		for _, former := range outbox.Columns.FormerColumns[mapped.Name] {
			if !slices.Contains(outbox.MappedColumns(), former) {
				presentNames[former] = mapped.Column
			}
		}
	}

	encoded, _ := json.Marshal(presentNames) // A map of strings is always valid.

	return fmt.Sprintf(withPresentNamesSQL, pg.QuoteLiteral(string(encoded)), outbox.DeadLetterTable().Sanitize())
}

func copiedValue(column outboxtable.Column) string {
	return fmt.Sprintf("(d.event->>%s)::%s AS %s", column.Literal, column.Type, column.Identifier)
}
