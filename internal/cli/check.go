package cli

import (
	"context"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
)

const checkDescription = `Prints each finding as ok, warn or fail, followed by the command or statement that fixes it.
Opens the connections of start, and rehearses the statements of start and recover in a transaction
that it rolls back. Changes nothing, and exits with 3 if a check fails. Run it as the forwarder's role.`

type checkCommand struct {
	acceptNewCluster bool
}

func newCheckCommand() command {
	c := &checkCommand{}

	return command{
		name:        "check",
		summary:     "find problems that would stop, delay or lose events",
		description: checkDescription,
		flags: []urfave.Flag{
			boolFlag(&c.acceptNewCluster, "accept-new-cluster", "check as for a start with this flag"),
		},
		acceptsJSON: true,
		run:         c.run,
	}
}

func (c *checkCommand) run(ctx context.Context, inv *invocation) error {
	findings, err := inv.app.Check(ctx, c.acceptNewCluster)
	if err != nil {
		return err
	}

	failure := findings.Fault()
	document := map[string]any{"findings": findings, "ok": failure == nil}

	return inv.out.printReport(document, formatFindings(findings), failure)
}

func formatFindings(findings preflight.Findings) string {
	var text strings.Builder
	for _, finding := range findings {
		text.WriteString(finding.String())
	}

	return text.String()
}
