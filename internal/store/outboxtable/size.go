package outboxtable

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// queryWithinLimit is like [Table.QueryEvents], but does not transfer oversized rows in full.
// PostgreSQL can store values whose text exceeds 1 GB, and selecting such a value fails the whole
// query.
//
// The server therefore measures each row. Above [decode.MaxEventBytes], it returns NULL for the
// payload and for any other large value, but keeps the short values that identify the event. measure
// returns the SQL expression for the size of a column's value.
func (t Table) queryWithinLimit(
	ctx context.Context, conn *pg.Conn, query string, measure func(Column) string, args ...any,
) ([]*decode.Event, error) {
	sizes := make([]string, len(t.columns))
	for i, column := range t.columns {
		sizes[i] = "coalesce(" + measure(column) + ", 0)"
	}

	columns := t.ColumnList(func(column Column) string {
		isReturned := "size.oversized_bytes IS NULL"
		if column.Name != t.outbox.Columns.Column(decode.FieldPayload) {
			isReturned += fmt.Sprintf(" OR %s <= %d", measure(column), decode.MaxIdentifyingBytes)
		}

		return fmt.Sprintf("CASE WHEN %s THEN %s END AS %s", isReturned, qualifiedName(column), column.Identifier)
	})

	statement := strings.NewReplacer(
		"{columns}", columns,
		"{rows}", query,
		"{row_bytes}", strings.Join(sizes, " + "),
		"{limit}", strconv.Itoa(decode.MaxEventBytes),
	).Replace(withinLimitSQL)

	return t.QueryEvents(ctx, conn, statement, args...)
}

// withinLimitSQL wraps the query {rows}. oversized_bytes is the size of a row if that exceeds the
// limit, and NULL otherwise. Each row is measured once: OFFSET keeps the planner from copying the sum
// into every column.
const withinLimitSQL = `
	SELECT o.ctid, {columns}, size.oversized_bytes AS ` + oversizedColumn + `
	FROM ({rows}) o,
	     LATERAL (SELECT nullif(greatest({row_bytes}, {limit}), {limit}) AS oversized_bytes OFFSET 0) size`

const (
	// maxPrintableBytes is the limit of a value's text in PostgreSQL.
	maxPrintableBytes = 1 << 30

	// oversizedColumn follows the mapped columns. It has the size of an oversized row, and is NULL for any other.
	oversizedColumn = "outbox_cdc_oversized_bytes"
)

// textBytes returns the expression for the size of a value in text format. For bytea and text, the server
// does not even fetch the value.
func textBytes(column Column) string {
	if column.BaseType == "bytea" {
		return "2 + 2 * octet_length(" + qualifiedName(column) + ")::bigint"
	}

	return "octet_length(" + qualifiedName(column) + "::text)::bigint"
}

// textBytesUnlessJSONB replaces textBytes after a query has failed with isUnprintable. Measuring a
// jsonb value requires printing it, which would fail again, so every jsonb value is assumed to be too
// large.
func textBytesUnlessJSONB(column Column) string {
	if column.BaseType == "jsonb" {
		return fmt.Sprintf("CASE WHEN %s IS NOT NULL THEN %d::bigint END", qualifiedName(column), maxPrintableBytes)
	}

	return textBytes(column)
}

// isUnprintable reports whether a statement has failed because the text of a value exceeds maxPrintableBytes.
func isUnprintable(err error) bool {
	return pg.SQLState(err) == pgerrcode.ProgramLimitExceeded
}

// markOversized passes the size of the current row on to its event, if queryWithinLimit has left values out.
func markOversized(event *decode.Event, rows pgx.Rows) {
	last := len(rows.FieldDescriptions()) - 1

	if size := rows.RawValues()[last]; size != nil && rows.FieldDescriptions()[last].Name == oversizedColumn {
		event.OversizedBytes, _ = strconv.Atoi(string(size)) // The server has formatted it.
	}
}
