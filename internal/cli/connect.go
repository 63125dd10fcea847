package cli

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// applicationName is what the servers show of our connections.
func (o *options) applicationName() string { return "outbox-cdc " + o.Slot }

// withSQL connects to PostgreSQL and runs work.
func (o *options) withSQL(ctx context.Context, work func(*pgx.Conn) error) error {
	conn, err := pg.Connect(ctx, o.postgres, o.applicationName())
	if err != nil {
		if fault.ExitCode(err) == fault.ExitFailed {
			err = fault.NewTransient("", "check that PostgreSQL runs there and that --database-url is right", err)
		}
		return err
	}
	defer func() { _ = conn.Close(context.WithoutCancel(ctx)) }() // it was only read from, or committed
	if o.Table.Schema == "" {
		if o.Table, err = catalog.ResolveTable(ctx, conn, o.Table); err != nil {
			return err
		}
	}
	return work(conn)
}

// withSchema is like withSQL, but refuses a schema that is too old or incomplete.
func (o *options) withSchema(ctx context.Context, work func(*pgx.Conn) error) error {
	return o.withSQL(ctx, func(conn *pgx.Conn) error {
		schema, err := catalog.ReadSchema(ctx, conn, catalog.Migrations(o.Outbox))
		if err != nil {
			return err
		}

		if err := check.Schema(schema, check.LevelWarn).Fault(); err != nil {
			return err
		}
		if err := o.resolveSource(ctx, conn); err != nil {
			return err
		}

		return work(conn)
	})
}

func (o *options) withBoth(ctx context.Context, work func(*pgx.Conn, *jsadmin.Client) error) error {
	client, err := jsadmin.Dial(ctx, o.nats)
	if err != nil {
		return err
	}
	defer client.Close()
	return o.withSQL(ctx, func(conn *pgx.Conn) error { return work(conn, client) })
}

// resolveSource adopts the leader's source name unless one was given. Under any other name, every
// row would appear to be undelivered.
func (o *options) resolveSource(ctx context.Context, conn *pgx.Conn) (err error) {
	if o.DetectSource {
		o.Source, err = receipt.NewLedger(conn, o.Outbox).SourceOfSlot(ctx, o.Slot)
	}

	return err
}
