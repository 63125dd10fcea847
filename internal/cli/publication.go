package cli

import (
	"context"
	"fmt"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/setup"
)

type publicationCommand struct {
	yes bool
}

func newPublicationCommand() command {
	c := &publicationCommand{}

	return command{
		name:        "publication",
		summary:     "create, drop or show the publication",
		description: "The publication specifies which tables the slot delivers. Create it before the slot.",
		subcommands: []command{
			{
				name:        "create",
				summary:     "create the publication for --table",
				acceptsJSON: true,
				run:         c.create,
			},
			{
				name:        "drop",
				summary:     "drop the publication",
				description: "Slots that use the publication break, even if it is recreated. Drop the slot first.",
				synopsis:    "--yes",
				flags:       []urfave.Flag{yesFlag(&c.yes)},
				acceptsJSON: true,
				run:         c.drop,
			},
			{
				name:        "show",
				summary:     "show the publication",
				acceptsJSON: true,
				run:         c.show,
			},
		},
	}
}

func (c *publicationCommand) create(ctx context.Context, inv *invocation) error {
	conns, err := inv.target.ConnectPostgres(ctx)
	if err != nil {
		return err
	}
	defer conns.Close()

	result, err := setup.CreatePublication(ctx, conns.Postgres, inv.target.Outbox)
	if err != nil {
		return err
	}

	return inv.out.printOutcome("publication", inv.target.Outbox.Publication, result)
}

func (c *publicationCommand) drop(ctx context.Context, inv *invocation) error {
	if !c.yes {
		return confirmationRequired("slots that use the publication would break")
	}

	conns, err := inv.target.ConnectPostgres(ctx)
	if err != nil {
		return err
	}
	defer conns.Close()

	name := inv.target.Outbox.Publication
	if err := setup.DropPublication(ctx, conns.Postgres, name); err != nil {
		return err
	}

	return inv.out.printOutcome("publication", name, "dropped")
}

func (c *publicationCommand) show(ctx context.Context, inv *invocation) error {
	conns, err := inv.target.ConnectPostgres(ctx)
	if err != nil {
		return err
	}
	defer conns.Close()

	name := inv.target.Outbox.Publication

	publication, err := catalog.ReadPublication(ctx, conns.Postgres, name)
	if err != nil {
		return err
	}
	if publication == nil {
		return fault.NewOperator(fault.CodePublicationMissing, "publication "+name+" does not exist", "outbox-cdc setup", nil)
	}

	var text strings.Builder

	fmt.Fprintf(&text, "publication %s: publishes %s\n", name, listOrNone(publication.Publish))
	for _, table := range publication.Tables {
		fmt.Fprintf(&text, "  %s %s\n", table.Name, textOr(table.RowFilter, ""))
	}

	return inv.out.printResult(publication, text.String())
}
