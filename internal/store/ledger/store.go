package ledger

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// store runs statements on the ledger's tables for one outbox. Every part of a [Ledger] embeds it.
type store struct {
	db     DB
	schema string

	// source is the name of the outbox in the stream, without the system identifier.
	source string
}

// DB is a connection, pool or transaction.
type DB interface {
	Begin(ctx context.Context) (pgx.Tx, error)
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
}

// Expressions that several statements share.
const (
	systemIDSQL = `(SELECT system_identifier::text FROM pg_control_system())`

	// timelineSQL takes the current timeline from the name of the WAL file, because the control file
	// reports a promotion only after the next checkpoint.
	timelineSQL = `('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint`

	// amongIDsSQL selects the ascending IDs in $2. The range makes the planner use the primary key even
	// without statistics.
	amongIDsSQL = `id = ANY ($2::bigint[]) AND id BETWEEN ($2::bigint[])[1] AND ($2::bigint[])[cardinality($2::bigint[])]`
)

// sql substitutes {schema} in a statement.
func (s store) sql(statement string) string {
	return strings.ReplaceAll(statement, "{schema}", pgx.Identifier{s.schema}.Sanitize())
}

// exec runs a statement, and prefixes an error with the action.
func (s store) exec(ctx context.Context, action, statement string, args ...any) error {
	return pg.Exec(ctx, s.db, action, s.sql(statement), append([]any{binaryMode}, args...)...)
}

// execOrConflict is like exec for a conditional write. It returns [ErrConflict] if no row is affected.
func (s store) execOrConflict(ctx context.Context, action, statement string, args ...any) error {
	result, err := s.db.Exec(ctx, s.sql(statement), append([]any{binaryMode}, args...)...)
	if err != nil {
		return fmt.Errorf("%s: %w", action, err)
	}
	if result.RowsAffected() == 0 {
		return ErrConflict
	}

	return nil
}

// inTx calls work with a ledger whose parts all use the same transaction.
func (s store) inTx(ctx context.Context, work func(Ledger) error) error {
	return pgx.BeginFunc(ctx, s.db, func(tx pgx.Tx) error {
		return work(store{db: tx, schema: s.schema, source: s.source}.ledger())
	})
}

// binaryMode makes pgx transfer arrays in binary format without preparing the statement. A prepared
// statement could keep a plan that was made while the table was empty.
const binaryMode = pgx.QueryExecModeCacheDescribe

// collect returns the rows of a query, whose columns are in the order of the fields of T.
func collect[T any](ctx context.Context, s store, statement string, args ...any) (values []T, err error) {
	err = pg.QueryInIndexOrder(ctx, s.db, s.sql(statement), args, func(rows pgx.Rows) (err error) {
		values, err = pgx.CollectRows(rows, pgx.RowToStructByPos[T])

		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read receipts: %w", err)
	}

	return values, nil
}

// scanFirst scans the result of a query that returns at most one row. It leaves dest unchanged if
// there is no row.
func (s store) scanFirst(ctx context.Context, statement string, args []any, dest ...any) error {
	err := pg.QueryInIndexOrder(ctx, s.db, s.sql(statement), args, func(rows pgx.Rows) error {
		_, err := pgx.ForEachRow(rows, dest, func() error { return nil })

		return err
	})
	if err != nil {
		return fmt.Errorf("read receipts: %w", err)
	}

	return nil
}

// chunkSize is the number of events in a receipt that a command writes.
const chunkSize = 2000

// insertChunksSQL completes an INSERT ... SELECT whose select list refers to event_ids.
const insertChunksSQL = `
	WITH chunk AS (
		SELECT array_agg(event_id ORDER BY n) AS event_ids
		FROM (SELECT event_id, row_number() OVER () - 1 AS n FROM (%[1]s) listed) numbered
		GROUP BY n / %[2]d
		ORDER BY n / %[2]d
	), inserted AS (
		%[3]s FROM chunk RETURNING events
	)
	SELECT coalesce(sum(events), 0) FROM inserted`

// insertChunks inserts one row for each chunk of the IDs, in order, and returns the number of IDs.
func (s store) insertChunks(ctx context.Context, action string, ids IDs, insert string, args ...any) (int64, error) {
	if ids == None {
		return 0, nil
	}

	statement := fmt.Sprintf(insertChunksSQL, ids, chunkSize, s.sql(insert))

	return pg.QueryValue[int64](ctx, s.db, action, statement, append([]any{binaryMode}, args...)...)
}
