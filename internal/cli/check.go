package cli

import (
	"context"
	"strings"

	"github.com/jackc/pgx/v5"
	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/check"
)

func (o *options) checkCommand() *urfave.Command {
	return o.command("check", "find what would stop, delay or lose events",
		"Prints a line for each finding: ok, warn or fail, and below it the command or statement that fixes it.\n"+
			"It changes nothing, and exits with 3 if something fails. Run it with the role of the forwarder.",
		o.check, o.jsonFlag())
}

func (o *options) check(ctx context.Context) error {
	return o.withSQL(ctx, func(conn *pgx.Conn) error {
		findings, err := check.All(ctx, conn, o.nats, o.Outbox)
		if err != nil {
			return err
		}
		var text strings.Builder
		for _, f := range findings {
			text.WriteString(f.String())
		}
		failure := findings.Fault()
		if err := o.print(map[string]any{"findings": findings, "ok": failure == nil}, "%s", text.String()); err != nil {
			return err
		}
		return failure
	})
}
