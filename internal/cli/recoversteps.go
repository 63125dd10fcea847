package cli

import (
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/app"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
)

// formatNextSteps reports a new stream, and what recover leaves to the operator.
func (c *recoverCommand) formatNextSteps(result app.RecoverResult, outbox definition.Outbox) string {
	var text strings.Builder

	if stream := result.NewStream; stream != nil {
		if c.options.DryRun {
			fmt.Fprintf(&text, "stream to create: %s\n%s\n", printable(stream.Name), stream.Config)
		} else {
			fmt.Fprintf(&text, "stream created: %s, with the configuration that was last seen\n", printable(stream.Name))
		}

		text.WriteString("its consumers are gone: create them again, or restart the services that do\n")

		if stream.OmitsSources {
			text.WriteString("its sources are left out: if you still need them, add them after the refill\n")
		}
	}

	if result.NoForwarder {
		fmt.Fprintf(&text, "no forwarder is running, so nothing is published until you start one: %s\n", outbox.Command("start"))
	}

	return text.String()
}
