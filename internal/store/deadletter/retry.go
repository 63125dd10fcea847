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

// CheckRetryable returns an error if any of the dead letters has no payload left to publish.
//
// A retry prefers the event's current outbox row, which an operator may have corrected. If that row
// is gone or its payload has been cleared, the retry uses the copy of the row that the dead letter
// keeps as JSON in its column event. A copy can be incomplete; see hasCompleteCopySQL.
func CheckRetryable(ctx context.Context, tx pgx.Tx, outbox definition.Outbox, table outboxtable.Table, deadLetters []Decided) error {
	query, err := retrySQL(unretryableSQL, outbox, table)
	if err != nil {
		return err
	}

	rowIDs := make([]int64, len(deadLetters))
	for i, deadLetter := range deadLetters {
		rowIDs[i] = deadLetter.RowID
	}

	var unretryable []int64
	if err := tx.QueryRow(ctx, query, rowIDs, outbox.MappedColumns()).Scan(&unretryable); err != nil {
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
	cause := &SelectionError{Outbox: outbox, Unretryable: list, message: message}

	return fault.NewOperator(fault.CodeDeadLetterPayloadMissing, "", "", cause)
}

// ReadCopies decodes the copies in the dead letters with the given numbers. The result corresponds to
// a prefix of numbers: at least one, and about 8 MiB at most. The events have no positions. An event
// is nil if there is no such dead letter, or if its copy is incomplete or no longer fits the column
// types.
func ReadCopies(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, table outboxtable.Table, numbers []int64) ([]*decode.Event, error) {
	query, err := retrySQL(readCopiesSQL, outbox, table)
	if err != nil {
		return nil, err
	}

	events, err := table.QueryEvents(ctx, conn, query, numbers, outbox.MappedColumns())

	// One copy that does not fit fails the statement. Halve the list until it is left out, or is the only one.
	switch {
	case !outboxtable.IsInvalidValue(err):
		return events, err
	case len(numbers) == 1:
		return []*decode.Event{nil}, nil
	default:
		return ReadCopies(ctx, conn, outbox, table, numbers[:len(numbers)/2])
	}
}

// retrySQL substitutes the placeholders of unretryableSQL or readCopiesSQL. In both, d is a dead
// letter and $2 lists the mapped columns. {payload_column} is an identifier, whereas {payload_key}
// is the column's name as a key of d.event.
func retrySQL(statement string, outbox definition.Outbox, table outboxtable.Table) (string, error) {
	payload, err := table.Column(decode.FieldPayload)
	if err != nil {
		return "", err
	}

	return table.SQL(statement,
		"{dead_letters}", withCurrentNames(outbox),
		"{columns}", table.ColumnList(copiedValue),
		"{payload_column}", payload.Identifier,
		"{payload_key}", payload.Literal,
	), nil
}

// hasCompleteCopySQL reports whether the event can be published from its copy. With the mapped
// columns id and payload:
//
//	{"id": "1", "payload": "x"}    true
//	{"id": "1"}                    true: the payload was NULL
//	{"id": "1", "payload": null}   false: the payload was too large to copy
//	{"id": "1", "body": "x"}       false: made under another mapping, so body may be the payload
const hasCompleteCopySQL = `
	(d.event->>{payload_key} IS NOT NULL OR coalesce(NOT d.event ? {payload_key} AND d.event - $2::text[] = '{}', true))`

const (
	// unretryableSQL selects the numbers of the rows $1 that have neither a complete copy nor a
	// usable row. A row is of no use if the event had a payload, and the row no longer does.
	unretryableSQL = `
		SELECT array_agg(d.turn ORDER BY d.turn)
		FROM {dead_letters} d
		WHERE d.id = ANY ($1::bigint[])
		  AND NOT ` + hasCompleteCopySQL + `
		  AND NOT EXISTS (
			SELECT
			FROM {outbox} o
			WHERE o.{id_column} = d.event_id::{id_type}
			  AND (o.{payload_column} IS NOT NULL OR NOT d.event ? {payload_key}))`

	// readCopiesSQL selects the copy in each of the dead letters $1 as if it were a row of the outbox table. The
	// ctid is NULL if there is none, as after retention has removed it.
	readCopiesSQL = `
		SELECT copied.*
		FROM unnest($1::bigint[]) WITH ORDINALITY wanted (id, n)
		LEFT JOIN LATERAL (
			SELECT d.ctid, {columns}
			FROM {dead_letters} d
			WHERE d.id = wanted.id AND (d.event IS NOT NULL OR d.resolved_at IS NULL) AND ` + hasCompleteCopySQL + `
			LIMIT 1
		) copied ON true
		ORDER BY wanted.n`
)

// withCurrentNamesSQL takes a JSON object from former to current names, and the table of dead letters.
const withCurrentNamesSQL = `(
	SELECT ctid, id, turn, source, event_id, aggregate_key, resolved_at,
	       (SELECT jsonb_object_agg(coalesce(%s::jsonb->>key, key), value) FROM jsonb_each(event)) AS event
	FROM %s)`

// withCurrentNames returns the dead letters as a subquery whose copies have today's column names. If
// body has been renamed to payload since, it turns {"body": "x"} into {"payload": "x"}.
func withCurrentNames(outbox definition.Outbox) string {
	currentNames := map[string]string{}

	for _, mapped := range outbox.Columns.Columns() {
		for _, former := range outbox.Columns.FormerColumns[mapped.Name] {
			if !slices.Contains(outbox.MappedColumns(), former) {
				currentNames[former] = mapped.Column
			}
		}
	}

	if len(currentNames) == 0 {
		return outbox.DeadLetterTable().Sanitize()
	}

	encoded, _ := json.Marshal(currentNames) // A map of strings is always valid.

	return fmt.Sprintf(withCurrentNamesSQL, pg.QuoteLiteral(string(encoded)), outbox.DeadLetterTable().Sanitize())
}

// copiedValue returns the expression that reads a column from the copy, with its type in the table.
func copiedValue(column outboxtable.Column) string {
	return fmt.Sprintf("(d.event->>%s)::%s AS %s", column.Literal, column.Type, column.Identifier)
}
