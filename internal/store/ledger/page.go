package ledger

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// record is a row of outbox_receipt, as far as it is evidence about single events.
type record struct {
	ID       int64
	State    State
	Number   int64
	FirstSeq uint64
	LastSeq  uint64
	EventIDs []string
	StoredAt time.Time
}

// filter is an SQL condition that selects receipts.
type filter string

const (
	allReceipts filter = `true`

	// exceptions are the receipts that can name an event for a second time. They have a partial index.
	exceptions filter = `(state <> 'stored' OR has_copies)`
)

// pageSQL returns the next receipts of source $1 after ID $2, up to about 10,000 events.
const pageSQL = `
	WITH next AS (
		SELECT id, state, number, first_seq, last_seq, event_ids, stored_at,
		       sum(events) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) - events AS preceding_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND id > $2 AND {filter}
		ORDER BY id
		LIMIT 1000
	)
	SELECT id, state, coalesce(number, 0), first_seq, last_seq, event_ids, stored_at
	FROM next
	WHERE preceding_events < 10000
	ORDER BY id`

// page returns the next receipts after an ID, oldest first, or none at the end.
func (l Ledger) page(ctx context.Context, where filter, afterID int64) ([]record, error) {
	statement := strings.Replace(pageSQL, "{filter}", string(where), 1)

	return collect[record](ctx, l, statement, l.Source, afterID)
}

// binaryMode transfers arrays in binary format, and does not keep a plan made for an empty table.
const binaryMode = pgx.QueryExecModeCacheDescribe

// collect returns the rows of a query, whose columns are in the order of the fields of T.
func collect[T any](ctx context.Context, l Ledger, statement string, args ...any) (values []T, err error) {
	err = pg.QueryInIndexOrder(ctx, l.DB, l.sql(statement), args, func(rows pgx.Rows) (err error) {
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
func (l Ledger) scanFirst(ctx context.Context, statement string, args []any, dest ...any) error {
	err := pg.QueryInIndexOrder(ctx, l.DB, l.sql(statement), args, func(rows pgx.Rows) error {
		_, err := pgx.ForEachRow(rows, dest, func() error { return nil })

		return err
	})
	if err != nil {
		return fmt.Errorf("read receipts: %w", err)
	}

	return nil
}
