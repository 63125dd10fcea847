package store

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// readRowsSQL returns exactly one row per ID, even if the table has none or several.
const readRowsSQL = `
	SELECT DISTINCT ON (wanted.n) o.ctid, {columns}
	FROM unnest($1::text[]) WITH ORDINALITY wanted (id, n)
	LEFT JOIN {outbox} o ON o.{id_column} = nullif(wanted.id, '')::{id_type}
	ORDER BY wanted.n, {order}`

// ReadRows calls visit with the index of each event ID, in order, and the event in its row. The
// event is nil if the row no longer exists, and has no position. An error of visit ends the call.
func (o Outbox) ReadRows(ctx context.Context, conn *pgx.Conn, eventIDs []string, visit func(int, *decode.Event) error) error {
	t, err := o.open(ctx, conn)
	if err != nil {
		return err
	}

	id, err := t.field(decode.FieldEventID)
	if err != nil {
		return err
	}

	names := make([]string, len(t.columns))
	for i, c := range t.columns {
		names[i] = "o." + c.Name
	}

	query := strings.NewReplacer(
		"{outbox}", o.Table.String(),
		"{columns}", strings.Join(names, ", "),
		"{id_column}", id.Name,
		"{id_type}", id.Type,
		"{order}", t.order(),
	).Replace(readRowsSQL)

	// This mode returns every value in text format, as pgoutput does.
	rows, err := conn.Query(ctx, query, pgx.QueryExecModeExec, eventIDs)
	if err == nil {
		err = o.decodeRows(rows, visit)
	}
	if err != nil {
		return fmt.Errorf("read rows of %s: %w", o.Table, err)
	}

	return nil
}

func (o Outbox) decodeRows(rows pgx.Rows, visit func(int, *decode.Event) error) (err error) {
	defer rows.Close()

	var decoder *decode.RowDecoder

	for i := 0; rows.Next(); i++ {
		// The description of the columns is reliable only once a row has arrived.
		if decoder == nil {
			if decoder, err = o.newRowDecoder(rows); err != nil {
				return err
			}
		}

		var event *decode.Event
		if values := rows.RawValues(); values[0] != nil {
			event = decoder.Decode(values)
		}

		if err := visit(i, event); err != nil {
			return err
		}
	}

	return rows.Err()
}

func (o Outbox) newRowDecoder(rows pgx.Rows) (*decode.RowDecoder, error) {
	var columns []decode.Column
	for _, field := range rows.FieldDescriptions() {
		columns = append(columns, decode.Column{Name: field.Name, TypeOID: field.DataTypeOID})
	}

	return decode.NewRowDecoder(o.Table, o.Columns, columns)
}
