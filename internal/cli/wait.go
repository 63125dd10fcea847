package cli

import (
	"context"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// optionalDialTimeout bounds the attempt to reach NATS, which wait can do without.
const optionalDialTimeout = 2 * time.Second

const waitDescription = `A row counts as delivered when it has a receipt or a dead letter.
Exits with 1 after --timeout, and with 3 if there is a gap.`

type waitCommand struct {
	timeout time.Duration
}

func newWaitCommand() command {
	c := &waitCommand{}

	return command{
		name:        "wait",
		summary:     "wait until all events committed so far are delivered",
		description: waitDescription,
		run:         c.run,
		flags: []urfave.Flag{
			valueFlag(&c.timeout, "timeout", "30s", parseDuration, "maximum `DURATION` to wait"),
		},
	}
}

func (c *waitCommand) run(ctx context.Context, inv *invocation) error {
	conns, err := inv.target.ConnectPostgres(ctx)
	if err != nil {
		return err
	}
	defer conns.Close()

	dialCtx, cancel := context.WithTimeout(ctx, min(c.timeout, optionalDialTimeout))
	defer cancel()

	// The receipts suffice. If NATS is reachable, they are also checked against the stream.
	var stream *jsadmin.Reader
	if nats, err := jsadmin.Dial(dialCtx, inv.target.NATS); err == nil {
		defer nats.Close()

		stream = new(nats.Reader(inv.target.Outbox.Stream))
	}

	return reconcile.Wait(ctx, conns.Postgres, stream, inv.target.Outbox, c.timeout)
}
