package status

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

const maxListedDeadLetters = 5

func (r *Reader) readPostgres(ctx context.Context, d *Document) error {
	if err := r.connectPostgres(ctx); err != nil {
		return err
	}

	// With several hosts, show the one that accepted the connection.
	if len(r.Postgres.Addresses()) > 1 {
		d.Pipeline[stagePostgres].Address = r.conn.PgConn().Conn().RemoteAddr().String()
	}

	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	if err := r.readCatalog(ctx, d); err != nil {
		return err
	}
	if err := r.readForwarders(ctx, d); err != nil {
		return err
	}
	if err := r.readSourceState(ctx, d); err != nil {
		return err
	}

	return r.readDeadLetters(ctx, d)
}

func (r *Reader) connectPostgres(ctx context.Context) error {
	if r.conn != nil {
		return nil
	}

	conn, err := pg.Connect(ctx, r.Postgres, "outbox-cdc status")
	if err != nil {
		if r.Postgres.URL == "" && os.Getenv("PGHOST") == "" {
			return fault.NewTransient("no database is configured", "export DATABASE_URL=postgres://USER@HOST/DATABASE", err)
		}

		return err
	}
	r.conn = conn

	return nil
}

func (r *Reader) closePostgres(ctx context.Context) {
	if r.conn != nil {
		_ = r.conn.Close(ctx) // Nothing was written, so nothing can be lost.
		r.conn = nil
	}
}

// postgresAddress returns the first configured server, or "" if the URL is invalid.
func (r *Reader) postgresAddress() string {
	if addresses := r.Postgres.Addresses(); len(addresses) > 0 {
		return addresses[0]
	}

	return ""
}

func (r *Reader) readCatalog(ctx context.Context, d *Document) error {
	outbox, err := r.Load(ctx, r.conn)
	if err != nil {
		return err
	}

	r.Outbox = outbox
	d.define(outbox)

	installation, err := catalog.Inspect(ctx, r.conn, r.Outbox)
	if err != nil {
		return err
	}

	d.server = installation.Server
	d.findings = preflight.Installation(installation)

	if installation.Slot != nil {
		d.Slot = *installation.Slot
	}

	if installation.Publication != nil {
		d.Publication.Exists = true

		for _, published := range installation.Publication.Tables {
			d.Publication.Tables = append(d.Publication.Tables, published.Name)
		}
	}

	return nil
}

// selectForwardersSQL lists the replication connections whose application_name is $1 followed by the
// name of a forwarder. $2 is the slot's active_pid.
const selectForwardersSQL = `
SELECT substr(activity.application_name, length($1::text) + 1) AS host,
       pid IS NOT DISTINCT FROM $2::int AS is_leader,
       activity.query_start AS since
FROM pg_stat_replication
JOIN pg_stat_activity AS activity USING (pid)
WHERE starts_with(activity.application_name, $1::text)
ORDER BY host`

// readForwarders finds the forwarders by their replication connections. A standby forwarder keeps
// one open only while it is ready to take over.
func (r *Reader) readForwarders(ctx context.Context, d *Document) error {
	type connection struct {
		Host     string
		IsLeader bool
		Since    *time.Time
	}

	rows, err := r.conn.Query(ctx, selectForwardersSQL, replication.ApplicationName(r.Slot, ""), d.Slot.ActivePID)
	if err != nil {
		return fmt.Errorf("list forwarders: %w", err)
	}

	connections, err := pgx.CollectRows(rows, pgx.RowToStructByName[connection])
	if err != nil {
		return fmt.Errorf("list forwarders: %w", err)
	}

	for _, c := range connections {
		if c.IsLeader {
			d.Leader = &c.Host
			d.leaderSince = c.Since
		} else {
			d.Standbys = append(d.Standbys, c.Host)
		}
	}

	return nil
}

func (r *Reader) readDeadLetters(ctx context.Context, d *Document) error {
	// A finding already explains why the table cannot be read.
	if len(d.findings.About(fault.ComponentDeadLetter)) > 0 {
		return nil
	}

	count, err := deadletter.Count(ctx, r.conn, r.Outbox)
	if err != nil {
		return err
	}

	d.DeadLetters = &count
	if count == 0 {
		return nil
	}

	d.oldestDeadLetters, err = deadletter.List(ctx, r.conn, r.Outbox, maxListedDeadLetters)

	return err
}
