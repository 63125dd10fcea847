package cli

import (
	"context"
	"fmt"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/printable"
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
				summary:     "create the publication for the outbox table",
				acceptsJSON: true,
				run:         c.create,

				examples: []example{
					{"Create the publication of an outbox", "publication create --slot outbox"},
				},
			},
			{
				name:    "drop",
				summary: "drop the publication",
				description: "Drop the slot first. A slot stops working when its publication is dropped, even if you create the\n" +
					"publication again. This command fails while a leader is running.",
				synopsis:    "--yes",
				flags:       []urfave.Flag{yesFlag(&c.yes)},
				acceptsJSON: true,
				run:         c.drop,

				examples: []example{
					{"Drop the publication after the slot", "publication drop --slot outbox --yes"},
				},
			},
			{
				name:        "show",
				summary:     "show the publication",
				acceptsJSON: true,
				run:         c.show,

				examples: []example{
					{"See which tables are published", "publication show --slot outbox"},
				},
			},
		},
	}
}

func (c *publicationCommand) create(ctx context.Context, inv *invocation) error {
	result, err := inv.app.CreatePublication(ctx)
	if err != nil {
		return err
	}

	outbox := inv.app.Outbox()
	if err := inv.out.printOutcome("publication", outbox.Publication, result); err != nil {
		return err
	}

	// A setup without these flags would create a second publication.
	if outbox.Lifecycle == definition.Proposed && !inv.out.json {
		return inv.out.printRaw(printable.Lines("next: " + outbox.Command("setup") + "\n"))
	}

	return nil
}

func (c *publicationCommand) drop(ctx context.Context, inv *invocation) error {
	if !c.yes {
		if err := c.show(ctx, inv); err != nil {
			return err
		}

		_, refusal := inv.app.DropPublication(ctx, true)

		return confirmationOrRefusal("this publication would be dropped, and slots that use it would break", refusal)
	}

	result, err := inv.app.DropPublication(ctx, false)
	if err != nil {
		return err
	}

	return inv.out.printOutcome("publication", inv.app.Outbox().Publication, result)
}

func (c *publicationCommand) show(ctx context.Context, inv *invocation) error {
	publication, err := inv.app.Publication(ctx)
	if err != nil {
		return err
	}

	var text strings.Builder

	fmt.Fprintf(&text, "publication %s: publishes %s\n", publication.Name, listOrNone(publication.Publish))
	for _, table := range publication.Tables {
		fmt.Fprintf(&text, "  %s %s\n", table.Name, textOr(table.RowFilter, ""))
	}

	return inv.out.printResult(publication, text.String())
}
