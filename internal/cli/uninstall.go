package cli

import (
	"context"
	"fmt"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
)

const uninstallDescription = `Stops the forwarders, and drops the slot and the outbox's settings, receipts and dead letters. It also
drops the publication and the state schema, if setup has created them and nothing else uses them.
It never drops the outbox table or the stream, but prints the commands for that.

If there are undelivered events, open dead letters or incidents, uninstall exits with 3, unless you
pass --accept. If the database has several outboxes, you must pass --slot.

Run uninstall as the owner of the state schema. It is safe to interrupt and repeat.`

type uninstallCommand struct {
	options setup.UninstallOptions
	yes     bool
}

func newUninstallCommand() command {
	c := &uninstallCommand{}

	return command{
		name:        "uninstall",
		summary:     "remove an outbox, except for its table and stream",
		description: uninstallDescription,
		synopsis:    "(--dry-run | --yes)",
		acceptsJSON: true,
		run:         c.run,
		flags: []urfave.Flag{
			boolFlag(&c.options.Accept, "accept", "uninstall even if there are undelivered events, open dead letters or incidents"),
			dryRunFlag(&c.options.DryRun),
			yesFlag(&c.yes),
		},

		examples: []example{
			{"See what would be removed", "uninstall --slot outbox --dry-run"},
			{"Remove it", "uninstall --slot outbox --yes"},
		},
	}
}

func (c *uninstallCommand) run(ctx context.Context, inv *invocation) error {
	// Without --yes, a dry run lists what the user is asked to confirm.
	needsConfirmation := !c.yes && !c.options.DryRun
	if needsConfirmation {
		c.options.DryRun = true
	}

	// The parts are printed even after a failure, to show which of them are gone.
	removals, failure := inv.app.Uninstall(ctx, c.options)
	if len(removals) == 0 {
		return failure
	}

	document := map[string]any{"parts": removals, "dry_run": c.options.DryRun, "ok": failure == nil && !needsConfirmation}
	if err := inv.out.printResult(document, c.format(removals)); err != nil {
		return err
	}

	if needsConfirmation {
		return confirmationOrRefusal("these parts would be removed, and later events would not be delivered", failure)
	}

	return failure
}

func (c *uninstallCommand) format(removals []setup.Removal) string {
	var text strings.Builder

	if c.options.DryRun {
		text.WriteString("dry run, nothing was changed\n")
	}

	for _, removal := range removals {
		result := removal.Result
		if c.options.DryRun && result != setup.ResultMissing {
			result = "would be " + result
		}

		fmt.Fprintf(&text, "%s %s: %s", removal.Part, removal.Name, result)

		if removal.Reason != "" {
			fmt.Fprintf(&text, ", because %s", removal.Reason)
		}
		if removal.Command != "" {
			fmt.Fprintf(&text, "\n  %s", removal.Command)
		}

		text.WriteString("\n")
	}

	return text.String()
}
