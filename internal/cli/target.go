package cli

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// target is the outbox that a command operates on, and the servers that it connects to.
type target struct {
	outbox      config.Outbox
	postgres    pg.Config
	nats        sink.ClientConfig
	natsContext string
	payloadType string

	// command has the flags of the command line, but not those from other sources.
	command config.Command
}

// applyDefaults fills in the settings whose defaults depend on other settings.
func (t *target) applyDefaults() error {
	t.outbox.DetectSource = t.outbox.Source == ""
	t.outbox.Source = cmp.Or(t.outbox.Source, t.outbox.Slot)
	t.outbox.Publication = cmp.Or(t.outbox.Publication, t.outbox.Slot)
	t.outbox.Columns.PayloadType = cmp.Or(decode.PayloadType(t.payloadType), t.outbox.Columns.PayloadType)

	if err := jsadmin.ApplyContext(&t.nats, t.natsContext); err != nil {
		return err
	}

	t.nats.URL = cmp.Or(t.nats.URL, defaultNATSURL)
	t.nats.Name = t.applicationName()

	return nil
}

// validate checks the settings without connecting.
func (t *target) validate() error {
	if err := t.postgres.Validate(); err != nil {
		return err
	}
	if err := t.nats.Validate(); err != nil {
		return err
	}
	if _, err := sink.ParseTemplate(t.outbox.Subject, t.outbox.Columns); err != nil {
		return fault.NewUsage("--subject: "+err.Error(), "use mapped columns in braces, such as "+defaultSubject)
	}
	if extra, field, found := t.outbox.MisspelledField(); found {
		return fault.NewUsage("--columns: unknown field "+extra.Name, fmt.Sprintf("did you mean %s=%s?", field, extra.Column))
	}

	return nil
}

// applicationName identifies our connections to both servers.
func (t *target) applicationName() string {
	return "outbox-cdc " + t.outbox.Slot
}

// connections are the open connections of one operation.
type connections struct {
	postgres *pgx.Conn

	// nats is nil unless the connections come from connectBoth.
	nats *jsadmin.Client
}

func (c *connections) close() {
	_ = c.postgres.Close(context.Background()) // Every change has been committed by now.

	if c.nats != nil {
		c.nats.Close()
	}
}

// connectPostgres connects to PostgreSQL. If t.outbox.Table is unqualified, it also sets its schema.
func (t *target) connectPostgres(ctx context.Context) (*connections, error) {
	conn, err := pg.Connect(ctx, t.postgres, t.applicationName())
	if isTransient(err) {
		return nil, fault.NewTransient("", "check that PostgreSQL is running and that --database-url is correct", err)
	}
	if err != nil {
		return nil, err
	}

	conns := &connections{postgres: conn}

	if t.outbox.Table.Schema == "" {
		table, err := catalog.ResolveTable(ctx, conn, t.outbox.Table)
		if err != nil {
			conns.close()
			return nil, err
		}

		t.outbox.Table = table
	}

	return conns, nil
}

// connectBoth is like connectPostgres, but also connects to NATS.
func (t *target) connectBoth(ctx context.Context) (*connections, error) {
	nats, err := jsadmin.Dial(ctx, t.nats)
	if err != nil {
		return nil, err
	}

	conns, err := t.connectPostgres(ctx)
	if err != nil {
		nats.Close()
		return nil, err
	}

	conns.nats = nats

	return conns, nil
}

// qualifyTable sets the schema of an unqualified table, waiting indefinitely for PostgreSQL.
func (t *target) qualifyTable(ctx context.Context, log *slog.Logger) error {
	if t.outbox.Table.Schema != "" {
		return nil
	}

	connect := func() (*connections, error) {
		conns, err := t.connectPostgres(ctx)
		if err != nil && !isTransient(err) {
			return nil, backoff.Permanent(err)
		}

		return conns, err
	}
	logRetry := func(err error, _ time.Duration) { log.Warn("connecting", "reason", err.Error()) }

	conns, err := backoff.Retry(ctx, connect, backoff.WithMaxElapsedTime(0), backoff.WithNotify(logRetry))
	if err != nil {
		return err
	}

	conns.close()

	return nil
}

func isTransient(err error) bool {
	return fault.ExitCode(err) == fault.ExitFailed
}
