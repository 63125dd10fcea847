package statedb

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
)

// DB runs statements for one outbox. It is safe for concurrent use if its connection is.
type DB struct {
	Conn   Conn
	Source string

	schema string
}

// Conn is a connection, pool or transaction.
type Conn interface {
	Begin(ctx context.Context) (pgx.Tx, error)
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
}

// New returns the DB for an outbox.
func New(conn Conn, outbox definition.Outbox) DB {
	return DB{Conn: conn, Source: outbox.Source, schema: outbox.StateSchema}
}

// ErrConflict reports that the state has changed since the caller read it, or that the caller is no
// longer the leader.
var ErrConflict error = &fault.Error{
	Class: fault.Transient,
	Code:  fault.CodeReceiptConflict,
	What:  "the receipts of this source were changed concurrently",
}

// BinaryMode makes pgx transfer arrays in binary format without preparing the statement. A prepared
// statement could keep a plan that was made while the table was empty.
const BinaryMode = pgx.QueryExecModeCacheDescribe

// SQL substitutes {schema} in a statement.
func (db DB) SQL(statement string) string {
	return strings.ReplaceAll(statement, "{schema}", pgx.Identifier{db.schema}.Sanitize())
}

// EventIDs completes a query for event IDs, whose only parameter is the source.
func (db DB) EventIDs(query string) eventid.Query {
	return eventid.Query(strings.NewReplacer("{schema}", db.SQL("{schema}"), "$1", pg.QuoteLiteral(db.Source)).Replace(query))
}

// Exec runs a statement, and prefixes an error with the action.
func (db DB) Exec(ctx context.Context, action, statement string, args ...any) error {
	return pg.Exec(ctx, db.Conn, action, db.SQL(statement), append([]any{BinaryMode}, args...)...)
}

// ExecOrConflict is like Exec for a conditional write. It returns [ErrConflict] if no row is affected.
func (db DB) ExecOrConflict(ctx context.Context, action, statement string, args ...any) error {
	result, err := db.Conn.Exec(ctx, db.SQL(statement), append([]any{BinaryMode}, args...)...)
	if err != nil {
		return fmt.Errorf("%s: %w", action, err)
	}
	if result.RowsAffected() == 0 {
		return ErrConflict
	}

	return nil
}

// QueryRow runs a query that returns one row.
func (db DB) QueryRow(ctx context.Context, statement string, args ...any) pgx.Row {
	return db.Conn.QueryRow(ctx, db.SQL(statement), args...)
}

// Collect returns the rows of a query, whose columns are in the order of the fields of T. The query is
// planned to read an index in order, so it should select a page.
func Collect[T any](ctx context.Context, db DB, action, statement string, args ...any) (values []T, err error) {
	err = pg.QueryInIndexOrder(ctx, db.Conn, db.SQL(statement), args, func(rows pgx.Rows) (err error) {
		values, err = pgx.CollectRows(rows, pgx.RowToStructByPos[T])

		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", action, err)
	}

	return values, nil
}

// InTx runs work in a transaction.
func (db DB) InTx(ctx context.Context, work func(tx DB) error) error {
	return pgx.BeginFunc(ctx, db.Conn, func(tx pgx.Tx) error {
		return work(DB{Conn: tx, Source: db.Source, schema: db.schema})
	})
}

// ChunkSize is the number of events in a row that a command writes.
const ChunkSize = 2000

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

// InsertChunks inserts one row for each chunk of the IDs, in order, and returns the number of IDs. insert is an
// INSERT ... SELECT without a FROM clause, whose select list refers to the chunk as event_ids.
func (db DB) InsertChunks(ctx context.Context, action string, ids eventid.Query, insert string, args ...any) (int64, error) {
	if ids == eventid.None {
		return 0, nil
	}

	statement := fmt.Sprintf(insertChunksSQL, ids, ChunkSize, db.SQL(insert))

	return pg.QueryValue[int64](ctx, db.Conn, action, statement, append([]any{BinaryMode}, args...)...)
}
