package outboxtable

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// An event that is published from its row must look as if the slot had sent it. So the rows of a
// query are read in the slot's text format, and decoded by package decode.

// maxPageBytes is the size after which a query returns no further events.
const maxPageBytes = 8 << 20

// QueryEvents runs a query for a column named ctid followed by the mapped columns, and decodes its first
// rows, up to about 8 MiB. The event is nil where ctid is NULL.
func (t Table) QueryEvents(ctx context.Context, conn *pg.Conn, query string, args ...any) ([]*decode.Event, error) {
	// This mode returns every value in text format, as pgoutput does.
	rows, err := conn.Query(ctx, query, append([]any{pgx.QueryExecModeExec}, args...)...)
	if err != nil {
		return nil, fmt.Errorf("read rows of %s: %w", t.outbox.Table, err)
	}

	events, err := decodeRows(t.outbox, rows)
	if err != nil {
		return nil, fmt.Errorf("read rows of %s: %w", t.outbox.Table, err)
	}

	return events, nil
}

func decodeRows(outbox definition.Outbox, rows pgx.Rows) (events []*decode.Event, err error) {
	defer rows.Close()

	var decoder *decode.RowDecoder

	for bytes := 0; bytes < maxPageBytes && rows.Next(); {
		// The description of the columns is reliable only once a row has arrived.
		if decoder == nil {
			if decoder, err = newRowDecoder(outbox, rows); err != nil {
				return nil, err
			}
		}

		var event *decode.Event

		values := rows.RawValues()
		if ctid := values[0]; ctid != nil {
			event = decoder.Decode(values)
			bytes += event.Size()

			markOversized(event, rows)
		}

		events = append(events, event)
	}

	rows.Close()

	return events, rows.Err()
}

func newRowDecoder(outbox definition.Outbox, rows pgx.Rows) (*decode.RowDecoder, error) {
	var columns []decode.Column
	for _, field := range rows.FieldDescriptions() {
		columns = append(columns, decode.Column{Name: field.Name, TypeOID: field.DataTypeOID})
	}

	return decode.NewRowDecoder(outbox.Table, outbox.Columns, columns)
}
