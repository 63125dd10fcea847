package cli

import (
	"fmt"
	"slices"
	"strings"
)

// The functions of this file return templates for urfave/cli, which aligns the text after each tab.

const helpHeader = `{{.HelpName}} - {{.Usage}}

Usage: {{.HelpName}} {{.UsageText}}
`

const programHelpFooter = `
Flags, before or after the command name:
  --database-url URL  PostgreSQL URL (default: DATABASE_URL, else PG* variables)
  --nats-url URLS     NATS servers (default: NATS_URL, else ` + defaultNATSURL + `)
  --slot NAME         name of the outbox and of its replication slot (default: outbox)
  --config FILE       YAML file whose keys are flag names
  --help, -h          show a command's examples and flags, including those for logins and TLS
  --version, -v       print the version

Examples:
  outbox-cdc dev                  # try it out on local servers
  outbox-cdc setup                # create an outbox on your own servers
  outbox-cdc start --slot outbox  # forward its events

Exit codes:
  0 success or graceful shutdown, 1 transient failure, 2 invalid flags or configuration,
  3 operator action required, 130 shutdown forced by a second signal
`

const descriptionHelp = `{{if .Description}}
{{.Description}}
{{end}}{{if .VisibleCommands}}
Commands:{{range .VisibleCommands}}
  {{.Name}}{{"\t"}}{{.Usage}}{{end}}
{{end}}`

const flagsHelp = `
Flags:{{range .VisibleFlags}}
  {{.}}{{end}}
`

const environmentHelp = `
A flag overrides its environment variable, such as OUTBOX_CDC_LOG_LEVEL for --log-level. The variable
overrides the --config file. Flags that confirm an operation or select events work only on the command line,
and so does --archive-to.
If you give no NATS credentials, they are read from NATS_USER and NATS_PASSWORD, NATS_TOKEN, NATS_CREDS
or NATS_NKEY.
`

// section is a heading of the program's help, with the commands under it.
type section struct {
	title    string
	commands []command
}

func commandsOf(sections []section) (commands []command) {
	for _, section := range sections {
		commands = append(commands, section.commands...)
	}

	return commands
}

// example is a command line without the name of the program, and what it is for.
type example struct {
	purpose   string
	arguments string
}

func programHelp(sections []section) string {
	var help strings.Builder

	for _, section := range sections {
		fmt.Fprintf(&help, "\n%s:\n", section.title)

		// A tab would align each section separately.
		for _, cmd := range section.commands {
			fmt.Fprintf(&help, "  %-12s %s\n", cmd.name, cmd.summary)
		}
	}

	return helpHeader + help.String() + programHelpFooter
}

func (cmd command) help() string {
	help := helpHeader + descriptionHelp + cmd.examplesHelp() + flagsHelp
	if cmd.run == nil || cmd.ignoresServers {
		return help
	}

	return help + commonFlagsHelp() + environmentHelp
}

// examplesHelp lists the examples of a command. A group shows the first one of each subcommand.
func (cmd command) examplesHelp() string {
	examples := slices.Clone(cmd.examples)
	for _, subcommand := range cmd.subcommands {
		examples = append(examples, subcommand.examples[0])
	}

	var help strings.Builder
	for _, example := range examples {
		fmt.Fprintf(&help, "\n  # %s\n  outbox-cdc %s\n", example.purpose, example.arguments)
	}

	return "\nExamples:" + help.String()
}

// commonFlagsHelp omits the flags of the definition, which other commands than setup accept but do not need.
func commonFlagsHelp() string {
	var help strings.Builder

	omitted := definitionFlags()
	for _, flag := range commonFlags() {
		if !slices.Contains(omitted, flagName(flag)) {
			fmt.Fprintf(&help, "  %s\n", flag)
		}
	}

	return "\nCommon flags:\n" + help.String()
}
