package cli

import (
	"fmt"
	"strings"
)

const helpTemplate = `{{.HelpName}} - {{.Usage}}

Usage: {{.HelpName}} {{.UsageText}}
{{if .Description}}
{{.Description}}
{{end}}{{if .VisibleCommands}}
Commands:{{range .VisibleCommands}}
  {{.Name}}{{"\t"}}{{.Usage}}{{end}}
{{end}}{{if .VisibleFlags}}
Flags:{{range .VisibleFlags}}
  {{.}}{{end}}
{{end}}`

const helpFooter = `
setup stores the flags from --table to --source. Other commands need none of them, and exit with 2 if one
differs from what is stored.

Every flag has an environment variable (--max-in-flight: OUTBOX_CDC_MAX_IN_FLIGHT) and a key of the
same name in the --config file. Flags override the environment, which overrides the file.
Decisions and selections are only allowed on the command line: --yes, --accept, --update, --dry-run, --all,
--number, --event-id, --aggregate, --since, --until and --limit. The key rate is that of start, not of drill.
Unless these settings give a login for NATS, NATS_USER and NATS_PASSWORD, NATS_TOKEN, NATS_CREDS
or NATS_NKEY does.
Durations accept days: 7d, 1d12h.

Exit codes:
  0    success, or graceful shutdown after a signal
  1    transient failure
  2    invalid flags or configuration
  3    operator action required
  130  shutdown forced by a second signal
`

// commonHelp returns the part of the program's help that applies to all commands.
func commonHelp() string {
	var help strings.Builder

	help.WriteString("\nCommon flags, before or after the command name:\n")
	for _, flag := range commonFlags() {
		fmt.Fprintf(&help, "  %s\n", flag)
	}

	return help.String() + helpFooter
}
