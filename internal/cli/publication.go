package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/setup"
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
		result, err := setup.CreatePublication(ctx, conn, o.Outbox)
		if err != nil {
			return err
		}
		return o.report("publication", o.Publication, result)
	})
}

func (o *options) dropPublication(ctx context.Context) error {
	if err := o.confirm("slots that use the publication would break"); err != nil {
		return err
	}
	return o.withSQL(ctx, func(conn *pgx.Conn) error {
		if err := setup.DropPublication(ctx, conn, o.Publication); err != nil {
			return err
		}
		return o.report("publication", o.Publication, "dropped")
	})
}

func (o *options) showPublication(ctx context.Context) error {
	return o.withSQL(ctx, func(conn *pgx.Conn) error {
		p, err := catalog.ReadPublication(ctx, conn, o.Publication)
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
