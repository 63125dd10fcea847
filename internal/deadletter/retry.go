package deadletter

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
)

const (
	// retryableSQL selects those of the dead letters $1 that have a current row o or a complete
	// copy. A row does not count if its event ID is ambiguous or its payload has been cleared. A
	// copy that has no payload but has columns other than the mapped ones, $2, was made under
	// another mapping.
	//
	// It is substituted into both statements below, because the check and the insert must agree on
	// which dead letters are retryable.
	retryableSQL = `
		SELECT {columns}
		FROM {dead_letters} d
		LEFT JOIN {outbox} o
		  ON o.{id_column} = (d.event->>{id_key})::{id_type}
		 AND (o.{payload_column} IS NOT NULL OR NOT d.event ? {payload_key})
		 AND o.{id_column} IN (
			SELECT {id_column}
			FROM {outbox}
			WHERE {id_column} IN (SELECT (event->>{id_key})::{id_type} FROM {dead_letters} WHERE id = ANY ($1::bigint[]))
			GROUP BY 1
			HAVING count(*) = 1)
		WHERE d.id = ANY ($1::bigint[])
		  AND (o.ctid IS NOT NULL
		       OR d.event->>{payload_key} IS NOT NULL
		       OR coalesce(NOT d.event ? {payload_key} AND d.event - $2::text[] = '{}', true))
		ORDER BY d.id`

	unretryableSQL = `
		SELECT string_agg(id::text, ' ' ORDER BY id)
		FROM (SELECT unnest($1::bigint[]) EXCEPT ({retryable})) unretryable (id)`

	queueRetryableSQL = `
		INSERT INTO {replay} ({mapped_columns}, reason)
		{retryable}`
)

// Retry queues open dead letters for publishing and returns their number. IDs are as in [Discard].
//
// It uses an event's current row if there is one, and otherwise the copy in the dead letter. It
// fails and changes nothing if neither has the payload, or if the slot would not deliver the events.
// An event that still cannot be published becomes a new dead letter.
func Retry(ctx context.Context, conn *pgx.Conn, outbox config.Outbox, ids []string) (queued int64, err error) {
	if err := check.Deliverable(ctx, conn, outbox); err != nil {
		return 0, err
	}

	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return 0, err
	}

	// One snapshot ensures that a row cannot vanish between the check and the insert.
	err = pgx.BeginTxFunc(ctx, conn, pgx.TxOptions{IsoLevel: pgx.RepeatableRead}, func(tx pgx.Tx) error {
		numbers, err := resolve(ctx, tx, outbox, resolutionRetried, ids)
		if err != nil {
			return err
		}

		queued, err = queue(ctx, tx, outbox, table, numbers)

		return err
	})

	return queued, err
}

// queue queues the events of all the given dead letters, or fails.
func queue(ctx context.Context, tx pgx.Tx, outbox config.Outbox, table outboxtable.Table, numbers []int64) (int64, error) {
	id, err := table.Column(decode.FieldEventID)
	if err != nil {
		return 0, err
	}

	payload, err := table.Column(decode.FieldPayload)
	if err != nil {
		return 0, err
	}

	selectRetryable := func(columns string) string {
		return table.SQL(retryableSQL,
			"{columns}", columns,
			"{dead_letters}", outbox.DeadLetterTable().Sanitize(),
			"{id_column}", id.Identifier,
			"{id_key}", id.Literal,
			"{id_type}", id.Type,
			"{payload_column}", payload.Identifier,
			"{payload_key}", payload.Literal,
		)
	}

	var unretryable *string

	query := table.SQL(unretryableSQL, "{retryable}", selectRetryable("d.id"))
	if err := tx.QueryRow(ctx, query, numbers, outbox.MappedColumns()).Scan(&unretryable); err != nil {
		return 0, fmt.Errorf("find the rows of dead letters: %w", err)
	}

	if unretryable != nil {
		message := fmt.Sprintf(
			"nothing was retried: dead letter %s has no copy of column %s, and no unique row of %s has the value",
			*unretryable, payload.Identifier, outbox.Table)
		hint := "outbox-cdc dead-letter discard " + *unretryable

		return 0, fault.NewOperator(fault.CodeDeadLetterPayloadMissing, message, hint, nil)
	}

	events := selectRetryable(table.ColumnList(currentOrCopiedValue) + ", $3::text")
	statement := table.SQL(queueRetryableSQL, "{retryable}", events)

	return table.Queue(ctx, tx, statement, numbers, outbox.MappedColumns(), outboxtable.ReasonRetry)
}

func currentOrCopiedValue(column outboxtable.Column) string {
	return fmt.Sprintf("CASE WHEN o.ctid IS NOT NULL THEN o.%s ELSE (d.event->>%s)::%s END",
		column.Identifier, column.Literal, column.Type)
}
