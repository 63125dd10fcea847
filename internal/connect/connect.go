package connect

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Target is an outbox and its servers. It is safe for concurrent use once its table has a schema.
type Target struct {
	Outbox   config.Outbox
	Postgres pg.Config
	NATS     sink.ClientConfig
}

// Validate checks the settings without connecting.
func (t *Target) Validate() error {
	if err := t.Postgres.Validate(); err != nil {
		return err
	}
	if err := t.NATS.Validate(); err != nil {
		return err
	}
	if _, err := sink.ParseTemplate(t.Outbox.Subject, t.Outbox.Columns); err != nil {
		return fault.NewUsage("--subject: "+err.Error(), "use mapped columns in braces, such as "+config.DefaultSubject)
	}
	if extra, field, found := t.Outbox.MisspelledField(); found {
		return fault.NewUsage("--columns: unknown field "+extra.Name, fmt.Sprintf("did you mean %s=%s?", field, extra.Column))
	}

	return nil
}

// ApplicationName identifies our connections to both servers.
func (t *Target) ApplicationName() string {
	return "outbox-cdc " + t.Outbox.Slot
}

// Conns are the open connections of one operation.
type Conns struct {
	Postgres *pg.Conn

	// NATS is nil unless the connections come from [Target.ConnectBoth].
	NATS *jsadmin.Client
}

// Close closes the connections.
func (c *Conns) Close() {
	_ = c.Postgres.Close(context.Background()) // Every change has been committed by now.

	if c.NATS != nil {
		c.NATS.Close()
	}
}

// ConnectPostgres connects to PostgreSQL. If t.Outbox.Table is unqualified, it also sets its schema.
func (t *Target) ConnectPostgres(ctx context.Context) (*Conns, error) {
	conn, err := pg.Connect(ctx, t.Postgres, t.ApplicationName())
	if fault.IsTransient(err) {
		return nil, fault.NewTransient("", "check that PostgreSQL is running and that --database-url is correct", err)
	}
	if err != nil {
		return nil, err
	}

	conns := &Conns{Postgres: conn}

	if t.Outbox.Table.Schema == "" {
		table, err := catalog.ResolveTable(ctx, conn, t.Outbox.Table)
		if err != nil {
			conns.Close()
			return nil, err
		}

		t.Outbox.Table = table
	}

	return conns, nil
}

// ConnectBoth is like [Target.ConnectPostgres], but also connects to NATS.
func (t *Target) ConnectBoth(ctx context.Context) (*Conns, error) {
	nats, err := jsadmin.Dial(ctx, t.NATS)
	if err != nil {
		return nil, err
	}

	conns, err := t.ConnectPostgres(ctx)
	if err != nil {
		nats.Close()
		return nil, err
	}

	conns.NATS = nats

	return conns, nil
}

// QualifyTable sets the schema of an unqualified table, waiting indefinitely for PostgreSQL.
func (t *Target) QualifyTable(ctx context.Context, log *slog.Logger) error {
	if t.Outbox.Table.Schema != "" {
		return nil
	}

	attempt := func() (*Conns, error) {
		conns, err := t.ConnectPostgres(ctx)
		if err != nil && !fault.IsTransient(err) {
			return nil, backoff.Permanent(err)
		}

		return conns, err
	}
	logRetry := func(err error, _ time.Duration) { log.Warn("connecting", "reason", err.Error()) }

	conns, err := backoff.Retry(ctx, attempt, backoff.WithMaxElapsedTime(0), backoff.WithNotify(logRetry))
	if err != nil {
		return err
	}

	conns.Close()

	return nil
}
