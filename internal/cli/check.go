package cli

import (
	"cmp"
	"context"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

const checkDescription = `Prints the settings of the outbox, and then each finding as ok, warn or fail, with its fix.
It changes nothing, and exits with 3 if a check fails.

Run check with the forwarder's credentials, because it tests the connections and the privileges that
start and recover need. It also decodes a temporary copy of the slot, and prints the leader's last error.`

type checkCommand struct {
	acceptNewCluster bool
}

func newCheckCommand() command {
	c := &checkCommand{}

	return command{
		name:        "check",
		summary:     "find problems that would stop, delay or lose events",
		description: checkDescription,

		namesUncovered: true,

		flags: []urfave.Flag{
			boolFlag(&c.acceptNewCluster, "accept-new-cluster", "check as if start were given --accept-new-cluster"),
		},
		acceptsJSON: true,
		run:         c.run,

		examples: []example{
			{"Check an outbox before starting its forwarder", "check --slot outbox"},
		},
	}
}

func (c *checkCommand) run(ctx context.Context, inv *invocation) error {
	findings, err := inv.app.Check(ctx, c.acceptNewCluster)
	if err != nil {
		return err
	}

	failure := findings.Fault()
	definition := status.NewDefinition(inv.app.Outbox())
	document := map[string]any{"definition": definition, "findings": findings, "ok": failure == nil}

	return inv.out.printReport(document, formatDefinition(definition)+formatFindings(findings), failure)
}

func formatFindings(findings rules.Findings) string {
	var text strings.Builder
	for _, finding := range findings {
		text.WriteString(finding.String())
	}

	return text.String()
}

func formatDefinition(definition *status.Definition) string {
	if definition == nil {
		return ""
	}

	fields := &fieldList{indent: "  ", labelWidth: 15}
	fields.add("--slot", definition.Slot)
	fields.add("--state-schema", definition.StateSchema)
	fields.add("--table", definition.Table)
	fields.add("--columns", cmp.Or(definition.Columns, "(standard)"))
	fields.add("--payload-type", definition.PayloadType)
	if definition.TimeZone != "" {
		fields.add("--time-zone", definition.TimeZone)
	}
	if definition.TimeUnit != "" {
		fields.add("--time-unit", definition.TimeUnit)
	}

	fields.add("--publication", definition.Publication)
	fields.add("--stream", definition.Stream)
	fields.add("--subject", definition.Subject)
	fields.add("--format", definition.Format)
	fields.add("--source", definition.Source)

	return "Definition:\n" + fields.String() + "\n"
}
