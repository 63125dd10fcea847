package cli

import (
	"fmt"
	"regexp"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
)

// safeConnectionStrings match the values of the secret flags that certainly hold no credentials. A
// user name is harmless for PostgreSQL, but may be a token for NATS.
var safeConnectionStrings = map[string]*regexp.Regexp{
	"database-url": regexp.MustCompile(
		`^postgres(ql)?://([\w.-]+@)?[\w.:,\[\]-]*(/[\w.-]*)?([?&](sslmode|host|port|user|connect_timeout)=[\w./-]+)*$`),
	"nats-url": regexp.MustCompile(`^[\w.:,/\[\] -]+$`),
}

// readCommandLine returns the command with the flags that are set so far. A connection string that
// may hold credentials becomes a variable that the shell insists on, because without the flag the
// command could reach another server.
func readCommandLine(c *urfave.Context) config.Command {
	command := config.Command{Name: c.Command.HelpName}

	for _, flag := range c.Command.Flags {
		name := flagName(flag)
		if !c.IsSet(name) {
			continue
		}

		if value, ok := c.Generic(name).(*flagValue); ok {
			command.Flags = append(command.Flags, config.Flag{Name: name, Word: shellWord(name, value.text)})
		} else if c.Bool(name) {
			command.Flags = append(command.Flags, config.Flag{Name: name})
		} else {
			command.Flags = append(command.Flags, config.Flag{Name: name + "=false"})
		}
	}

	return command
}

func shellWord(flag, text string) string {
	if safe, isSecret := safeConnectionStrings[flag]; isSecret && !safe.MatchString(text) {
		return fmt.Sprintf(`"${%s:?}"`, conventionalVariables[flag])
	}

	return config.QuoteShell(text)
}
