package ledger

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// DB is a connection, pool or transaction.
type DB interface {
	Begin(ctx context.Context) (pgx.Tx, error)
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
}

// store is what the parts of a [Ledger] share: where the records of the source are.
type store struct {
	db     DB
	schema string

	// source is the name of the outbox in the stream, without the system identifier.
	source string
}

// Expressions that several statements share.
const (
	systemIDSQL = `(SELECT system_identifier::text FROM pg_control_system())`

	// The control file reports a promotion only after the next checkpoint.
	timelineSQL = `('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint`

	// amongIDsSQL selects the ascending IDs in $2. The range makes the planner use the primary key even
	// without statistics.
	amongIDsSQL = `id = ANY ($2::bigint[]) AND id BETWEEN ($2::bigint[])[1] AND ($2::bigint[])[cardinality($2::bigint[])]`
)

// filter is an SQL condition that selects receipts.
type filter string

const (
	allReceipts filter = `true`

	// exceptions are the few receipts that can name an event for a second time. They have a partial
	// index. If event 7 is delivered and later replayed, its first receipt is an ordinary one. The
	// request for the replay is an exception because it is owed, and the receipt for the second
	// message because of has_copies. Despite its name, that column is set for any [Reason], even for
	// a recovery.
	exceptions filter = `(state <> 'stored' OR has_copies)`
)

// sql substitutes {schema} in a statement.
func (s store) sql(statement string) string {
	return strings.ReplaceAll(statement, "{schema}", pgx.Identifier{s.schema}.Sanitize())
}

// exec runs a statement, and prefixes an error with the action.
func (s store) exec(ctx context.Context, action, statement string, args ...any) error {
	return pg.Exec(ctx, s.db, action, s.sql(statement), append([]any{binaryMode}, args...)...)
}

// inTx calls work with a ledger whose parts all use the same transaction.
func (s store) inTx(ctx context.Context, work func(Ledger) error) error {
	return pgx.BeginFunc(ctx, s.db, func(tx pgx.Tx) error {
		return work(store{db: tx, schema: s.schema, source: s.source}.ledger())
	})
}

// binaryMode transfers arrays in binary format, and does not keep a plan made for an empty table.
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

// scanFirst scans the row of a query that selects the first receipts in some order. It leaves dest
// unchanged if there is no row.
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
