package outboxtable

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// maxPageBytes is the size after which a query returns no further events.
const maxPageBytes = 8 << 20

// QueryEvents runs a query and decodes its rows into events, exactly as if the replication slot had
// sent them. It stops after about 8 MiB.
//
// The query must select a column named ctid, followed by the outbox's mapped columns. A NULL ctid
// yields a nil event, which lets an outer join report that a requested row does not exist.
func (t Table) QueryEvents(ctx context.Context, conn *pg.Conn, query string, args ...any) ([]*decode.Event, error) {
	// This mode returns every value in text format, as pgoutput does.
	rows, _ := conn.Query(ctx, query, append([]any{pgx.QueryExecModeExec}, args...)...) // decodeRows returns the error.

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
