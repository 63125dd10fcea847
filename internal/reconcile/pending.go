package reconcile

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

const (
	copySlotSQL = `
		SELECT slot_name
		FROM pg_copy_logical_replication_slot($1::text::name, 'outbox_cdc_' || pg_backend_pid(), true)`

	peekSlotSQL = `
		SELECT data
		FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL, 'proto_version', '1', 'publication_names', $2)`

	isOutboxRelationSQL = `
		SELECT $1::oid = $2::text::regclass OR $1::oid IN (SELECT relid FROM pg_partition_tree($2::text::regclass))`
)

// pendingSource is the slot that readPending decodes.
type pendingSource uint8

const (
	fromSlot pendingSource = iota // The slot itself, which must not be in use.
	fromCopy                      // A temporary copy of it.
)

// readPending lists the events of the slot in pg_temp.outbox_pending, without consuming them.
func (c *comparison) readPending(ctx context.Context, source pendingSource) error {
	c.progress.Begin("reading the slot", 0)

	// PostgreSQL 18 only warns about a publication that it cannot find, and omits its rows.
	skippedPublication := false
	onNotice := func(_ *pgconn.PgConn, notice *pgconn.Notice) {
		skippedPublication = skippedPublication || notice.File == "pgoutput.c"
	}

	err := onSecondConn(ctx, c.conn, onNotice, func(conn *pgx.Conn) error {
		slot := c.outbox.Slot
		if source == fromCopy {
			if err := conn.QueryRow(ctx, copySlotSQL, c.outbox.Slot).Scan(&slot); err != nil {
				return err
			}
		}

		return c.peekSlot(ctx, conn, slot)
	})
	if skippedPublication {
		return catalog.ErrSlotTooOld
	}
	if err != nil {
		return fmt.Errorf("read slot %s: %w", c.outbox.Slot, catalog.ClassifyDecodingError(err))
	}

	return nil
}

func (c *comparison) peekSlot(ctx context.Context, conn *pgx.Conn, slot string) error {
	pending := &tempTableWriter{conn: c.conn, table: "outbox_pending", columns: []string{"event_id"}}
	decoder := decode.New(decode.Config{
		Table:    c.outbox.Table,
		Replay:   c.outbox.Table.Replay(),
		Mapping:  c.outbox.Columns,
		Required: []decode.Field{decode.FieldEventID},
		AcceptRelation: func(r decode.Relation) (accept bool, err error) {
			err = c.conn.QueryRow(ctx, isOutboxRelationSQL, r.OID, c.outbox.Table.Sanitize()).Scan(&accept)
			return accept, err
		},
	})

	rows, err := conn.Query(ctx, peekSlotSQL, slot, pg.QuoteIdentifier(c.outbox.Publication))
	if err != nil {
		return err
	}

	var data []byte
	_, err = pgx.ForEachRow(rows, []any{&data}, func() error {
		change, err := decoder.Decode(data)
		if err != nil {
			return err
		}
		if change.Kind != decode.ChangeEvent {
			return nil
		}

		c.sawPending = true

		return pending.write(ctx, receipt.NormalizeID(string(change.Event.Value(decode.FieldEventID))))
	})
	if err != nil {
		return err
	}

	return pending.flush(ctx)
}
