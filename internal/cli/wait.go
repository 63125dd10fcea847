package cli

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

func (o *options) waitCommand() *urfave.Command {
	var timeout time.Duration
	return o.command("wait", "return when everything committed so far is delivered",
		"Delivered means that the row has a receipt or a dead letter. Exit code 1 after --timeout, and 3 if there is a gap.",
		func(ctx context.Context) error {
			return o.withSQL(ctx, func(conn *pgx.Conn) error {
				// The receipts suffice. If NATS is reachable, they are also checked against the stream.
				dialCtx, cancel := context.WithTimeout(ctx, min(timeout, 2*time.Second))
				defer cancel()

				var stream *jsadmin.Reader
				if client, err := jsadmin.Dial(dialCtx, o.nats); err == nil {
					defer client.Close()
					stream = new(client.Reader(o.Stream))
				}

				return reconcile.Wait(ctx, conn, stream, o.Outbox, timeout)
			})
		},
		option(&timeout, "timeout", "30s", "how long to wait", duration))
}
