package check

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// inspectServers opens the connections, and reads what most checks go by: the catalog and the status
// of the stream. It returns only a usage error, such as a --slot that names no outbox. Any other
// error becomes a finding.
func (c *fullCheck) inspectServers(ctx context.Context) error {
	err := c.inspectPostgres(ctx)
	if fault.ExitCode(err) == fault.ExitUsage {
		return err
	}

	c.addError(err, fixPostgresConnection)
	c.inspectNATS(ctx)

	return nil
}

func (c *fullCheck) inspectPostgres(ctx context.Context) error {
	var err error
	if c.conn, err = pg.Connect(ctx, c.Postgres, applicationName); err != nil {
		return err
	}

	// A locked table is a finding, not a reason to hang.
	if _, err := c.conn.Exec(ctx, "SET lock_timeout = '3s'"); err != nil {
		return fmt.Errorf("set lock_timeout: %w", err)
	}

	outbox, err := c.Load(ctx, c.conn)
	if err != nil {
		return err
	}
	c.Outbox = outbox

	startedAt := time.Now()
	if c.inst, err = catalog.Inspect(ctx, c.conn, c.Outbox); err != nil {
		return err
	}
	c.postgresSkew = c.inst.Server.Now.Sub(startedAt)

	return nil
}

func (c *fullCheck) inspectNATS(ctx context.Context) {
	var err error
	if c.nats, err = stream.Dial(ctx, c.NATS); err != nil {
		c.natsFailure = rules.Findings{failure(err, fixNATSConnection)}
		return
	}

	// Without a definition, the name of the stream would be a guess.
	if c.Outbox.Stream == "" {
		return
	}

	info, err := c.nats.StreamStatus(ctx, c.Outbox.Stream)
	if err != nil {
		c.natsFailure = rules.Findings{failure(err, fixJetStream)}
		return
	}

	c.stream = info
	c.natsSkew = time.Until(info.ServerTime)
}

func (c *fullCheck) close(ctx context.Context) {
	if c.conn != nil {
		_ = c.conn.Close(context.WithoutCancel(ctx)) // There is nothing to commit.
	}
	if c.replication != nil {
		c.replication.Close()
	}
	if c.nats != nil {
		c.nats.Close()
	}
}
