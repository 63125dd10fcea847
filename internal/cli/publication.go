package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/provision"
)

func (o *options) publicationCommand() *urfave.Command {
	return group("publication", "create, drop, show: the publication",
		"The publication says which tables the slot delivers. Create it before the slot.",
		o.command("create", "create the publication for --table", "", o.createPublication, o.jsonFlag()),
		o.command("drop", "drop the publication", "Slots that use it break, also if it is created again. Drop the slot first.",
			o.dropPublication, o.yesFlag(), o.jsonFlag()),
		o.command("show", "show the publication", "", o.showPublication, o.jsonFlag()))
}

func (o *options) createPublication(ctx context.Context) error {
	return o.withSQL(ctx, func(conn *pgx.Conn) error {
		pg, err := provision.Inspect(ctx, conn, o.Outbox)
		if err != nil {
			return err
		}
		if pg.Publication != nil {
			return cmp.Or(pg.Check(o.Outbox).About("publication").Fault(), o.report("publication", o.Publication, provision.ResultExists))
		}
		if _, err := conn.Exec(ctx, provision.PublicationSQL(o.Outbox)); err != nil {
			return err
		}
		return o.report("publication", o.Publication, provision.ResultCreated)
	})
}

func (o *options) dropPublication(ctx context.Context) error {
	if err := o.confirm("slots that use the publication would break"); err != nil {
		return err
	}
	return o.withSQL(ctx, func(conn *pgx.Conn) error {
		if _, err := conn.Exec(ctx, "DROP PUBLICATION "+pg.QuoteIdentifier(o.Publication)); err != nil {
			return err
		}
		return o.report("publication", o.Publication, "dropped")
	})
}

func (o *options) showPublication(ctx context.Context) error {
	return o.withSQL(ctx, func(conn *pgx.Conn) error {
		p, err := provision.ReadPublication(ctx, conn, o.Publication)
		if err != nil {
			return err
		}
		if p == nil {
			return fault.NewOperator("publication-missing", fmt.Sprintf("publication %s does not exist", o.Publication), "outbox-cdc setup", nil)
		}
		var text strings.Builder
		fmt.Fprintf(&text, "publication %s: publishes %s\n", p.Name, listOrNone(p.Publish))
		for _, t := range p.Tables {
			fmt.Fprintf(&text, "  %s %s\n", t.Name, textOr(t.RowFilter, ""))
		}
		return o.print(p, "%s", text.String())
	})
}
