package outboxtable

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"strconv"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Range selects rows by an indexed column.
type Range struct {
	// Column is quoted for SQL.
	Column string

	// After and Before are exclusive bounds. NULL means none.
	After  pgtype.Text
	Before pgtype.Text
}

// WholeTable returns a range that has every row with an event ID. An integer key is preferred, because
// it usually follows the physical order.
func (t Table) WholeTable() Range {
	for _, key := range t.keys {
		if key.IsIndexed && key.IsNotNull && !key.IsTime {
			return Range{Column: key.Identifier}
		}
	}

	return Range{Column: t.SQL("{id_column}")}
}

// IsOldestFirst reports whether a range is walked in the order of {order}.
func (t Table) IsOldestFirst(r Range) bool {
	return len(t.keys) > 0 && !t.keys[0].IsTime && t.keys[0].Identifier == r.Column
}

// pageRows is the size of a page. Rows with the same value are never split, so a page can be larger.
const pageRows = 10_000

// Page is a step of [Table.Walk].
type Page struct {
	// Rows counts the rows read, and Matches those that meet the condition.
	Rows    int
	Matches int

	// EventIDs are those of the matches that the publication includes. A NULL ID is empty.
	EventIDs []string
}

const walkSQL = `
	SELECT concat(o.{column}), {event_id}, {condition} IS TRUE, {row_filter} IS TRUE
	FROM {outbox} o
	WHERE o.{column} IS NOT NULL AND (o.{column} > $1 OR $1 IS NULL) AND (o.{column} < $2 OR $2 IS NULL)
	ORDER BY o.{column}
	FETCH FIRST {page_rows} ROWS WITH TIES`

// Walk reads the rows of a range in pages, each in a snapshot of its own. It returns every row that
// exists throughout. No query is open while the caller handles a page. The condition is an SQL
// expression in parentheses, whose arguments start at $3.
func (t Table) Walk(ctx context.Context, conn *pg.Conn, r Range, condition string, args ...any) iter.Seq2[Page, error] {
	statement := t.SQL(walkSQL, "{column}", r.Column, "{condition}", condition, "{page_rows}", strconv.Itoa(pageRows))

	return func(yield func(Page, error) bool) {
		for after := r.After; ; after.Valid = true {
			var (
				page                 Page
				id                   string
				matches, isPublished bool
			)

			err := pg.QueryInIndexOrder(ctx, conn, statement, append([]any{after, r.Before}, args...), func(rows pgx.Rows) error {
				_, err := pgx.ForEachRow(rows, []any{&after.String, &id, &matches, &isPublished}, func() error {
					page.add(id, matches, isPublished)
					return nil
				})

				return err
			})
			if err != nil {
				yield(Page{}, fmt.Errorf("read %s: %w", t.outbox.Table, err))
				return
			}

			// A short page is the last, or the walk would never catch up with a busy producer.
			if !yield(page, nil) || page.Rows < pageRows {
				return
			}
		}
	}
}

func (p *Page) add(id string, matches, isPublished bool) {
	p.Rows++

	if !matches {
		return
	}

	p.Matches++

	if isPublished {
		p.EventIDs = append(p.EventIDs, id)
	}
}

const writersSQL = `
	SELECT coalesce(array_agg(virtualtransaction), '{}')
	FROM pg_locks
	WHERE mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
	  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
	  AND (relation = $1::text::regclass OR relation IN (SELECT relid FROM pg_partition_tree($1::text::regclass)))`

// Writers are transactions that may have rows in the table which are not visible yet. That includes one
// that has committed, and waits for a synchronous standby.
type Writers []string

// Writers returns those that are open now.
func (t Table) Writers(ctx context.Context, conn *pg.Conn) (Writers, error) {
	var writers []string
	if err := conn.QueryRow(ctx, writersSQL, t.outbox.Table.Sanitize()).Scan(&writers); err != nil {
		return nil, fmt.Errorf("list writers of %s: %w", t.outbox.Table, err)
	}

	return writers, nil
}

// HaveEnded reports whether none of the writers is among those that are open now.
func (w Writers) HaveEnded(now Writers) bool {
	return !slices.ContainsFunc(w, func(writer string) bool { return slices.Contains(now, writer) })
}
