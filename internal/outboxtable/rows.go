package outboxtable

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
)

// readRowsSQL returns exactly one row per ID, even if the table has none or several. The first
// column, ctid, is NULL only if it has none.
const readRowsSQL = `
	SELECT DISTINCT ON (wanted.n) o.ctid, {columns}
	FROM unnest($1::text[]) WITH ORDINALITY wanted (id, n)
	LEFT JOIN {outbox} o ON o.{id_column} = nullif(wanted.id, '')::{id_type}
	ORDER BY wanted.n, {order}`

// ReadRows calls visit with the index of each event ID, in order, and the event in its row. The
// event is nil if the row no longer exists, and has no position. An error from visit aborts the call.
func ReadRows(
	ctx context.Context, conn *pgx.Conn, outbox config.Outbox, eventIDs []string, visit func(int, *decode.Event) error,
) error {
	table, err := Describe(ctx, conn, outbox)
	if err != nil {
		return err
	}

	id, err := table.Column(decode.FieldEventID)
	if err != nil {
		return err
	}

	query := table.SQL(readRowsSQL,
		"{columns}", table.ColumnList(qualifiedName),
		"{id_column}", id.Identifier,
		"{id_type}", id.Type,
	)

	// This mode returns every value in text format, as pgoutput does.
	rows, err := conn.Query(ctx, query, pgx.QueryExecModeExec, eventIDs)
	if err != nil {
		return fmt.Errorf("read rows of %s: %w", outbox.Table, err)
	}

	if err := decodeRows(outbox, rows, visit); err != nil {
		return fmt.Errorf("read rows of %s: %w", outbox.Table, err)
	}

	return nil
}

const newestRowSQL = `SELECT o.ctid, {columns} FROM {outbox} o ORDER BY {newest_first} LIMIT 1`

// ReadNewestRow returns the event in the newest row, without a position, or nil if there are no rows.
// It scans the table unless a column that grows with time has an index.
func ReadNewestRow(ctx context.Context, conn *pgx.Conn, outbox config.Outbox) (*decode.Event, error) {
	table, err := Describe(ctx, conn, outbox)
	if err != nil {
		return nil, err
	}

	newestFirst := "age(o.xmin), o.ctid DESC"
	if len(table.keys) > 0 {
		newestFirst = "o." + table.keys[0].Identifier + " DESC"
	}
	query := table.SQL(newestRowSQL, "{columns}", table.ColumnList(qualifiedName), "{newest_first}", newestFirst)

	rows, err := conn.Query(ctx, query, pgx.QueryExecModeExec)
	if err != nil {
		return nil, fmt.Errorf("read the newest row of %s: %w", outbox.Table, err)
	}

	var newest *decode.Event

	err = decodeRows(outbox, rows, func(_ int, event *decode.Event) error {
		newest = event
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("read the newest row of %s: %w", outbox.Table, err)
	}

	return newest, nil
}

func decodeRows(outbox config.Outbox, rows pgx.Rows, visit func(int, *decode.Event) error) (err error) {
	defer rows.Close()

	var decoder *decode.RowDecoder

	for i := 0; rows.Next(); i++ {
		// The description of the columns is reliable only once a row has arrived.
		if decoder == nil {
			if decoder, err = newRowDecoder(outbox, rows); err != nil {
				return err
			}
		}

		var event *decode.Event
		values := rows.RawValues()
		if ctid := values[0]; ctid != nil {
			event = decoder.Decode(values)
		}

		if err := visit(i, event); err != nil {
			return err
		}
	}

	return rows.Err()
}

func newRowDecoder(outbox config.Outbox, rows pgx.Rows) (*decode.RowDecoder, error) {
	var columns []decode.Column
	for _, field := range rows.FieldDescriptions() {
		columns = append(columns, decode.Column{Name: field.Name, TypeOID: field.DataTypeOID})
	}

	return decode.NewRowDecoder(outbox.Table, outbox.Columns, columns)
}
