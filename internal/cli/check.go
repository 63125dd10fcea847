package cli

import (
	"context"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/check"
)

const checkDescription = `Prints each finding as ok, warn or fail, followed by the command or statement that fixes it.
Changes nothing, and exits with 3 if a check fails. Run it as the forwarder's role.`

func newCheckCommand() command {
	return command{
		name:        "check",
		summary:     "find problems that would stop, delay or lose events",
		description: checkDescription,
		acceptsJSON: true,
		run:         runCheck,
	}
}

func runCheck(ctx context.Context, inv *invocation) error {
	conns, err := inv.target.connectPostgres(ctx)
	if err != nil {
		return err
	}
	defer conns.close()

	findings, err := check.All(ctx, conns.postgres, inv.target.nats, inv.target.outbox)
	if err != nil {
		return err
	}

	failure := findings.Fault()
	document := map[string]any{"findings": findings, "ok": failure == nil}

	if err := inv.out.printResult(document, formatFindings(findings)); err != nil {
		return err
	}

	return failure
}

func formatFindings(findings check.Findings) string {
	var text strings.Builder
	for _, finding := range findings {
		text.WriteString(finding.String())
	}

	return text.String()
}
