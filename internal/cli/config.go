package cli

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v3"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/drill"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// envPrefix begins the environment variable of each flag. A flag takes its value from the command line,
// or else from that variable, or else from the key of the same name in the --config file.
const envPrefix = "OUTBOX_CDC_"

// commandLineOnly lists the flags that express a decision about one invocation. In the environment
// or a configuration file they would silently apply to every later one.
var commandLineOnly = []string{
	"yes", "accept", "dry-run", "update",
	"all", "number", "event-id", "aggregate", "since", "until", "limit",
	drill.PostgresProxyFlag, drill.NATSProxyFlag,

	// Only setup has this flag, so start --setup would ignore such a key, and would delete rows without archiving them.
	definition.SettingArchive,
}

// isHomonym reports whether a command's flag only shares its name with a setting, and must not take its value. The
// setting rate is the limit of a forwarder, whereas drill --rate is the load that it puts on the servers.
func isHomonym(command, flag string) bool {
	return command == "drill" && flag == "rate"
}

// takesSetting reports whether a flag of the command is still open to the environment or the file.
func takesSetting(c *urfave.Context, name string) bool {
	return findFlag(c.Command.Flags, name) != nil && !c.IsSet(name) && !isHomonym(c.Command.Name, name)
}

// conventionalVariables maps a flag to the variable that applies if its own is not set.
var conventionalVariables = map[string]string{
	"database-url": "DATABASE_URL",
	"nats-url":     "NATS_URL",
}

// kubernetesVariable matches the variables that Kubernetes sets for a service named outbox-cdc.
var kubernetesVariable = regexp.MustCompile(`^OUTBOX_CDC_(SERVICE|PORT)(_|$)`)

func envName(flag string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// readEnvironment sets the flags that were not given on the command line. urfave/cli could do that,
// but its errors quote the value.
func readEnvironment(c *urfave.Context) error {
	for _, name := range commandLineOnly {
		if variable := envName(name); os.Getenv(variable) != "" {
			message := fmt.Sprintf("%s is set, but --%s is only allowed on the command line", variable, name)
			return fault.NewUsage(message, "unset "+variable)
		}
	}

	for _, flag := range c.Command.Flags {
		name := flagName(flag)

		variable, text := lookupVariable(name)
		if text == "" || !takesSetting(c, name) {
			continue
		}

		if err := c.Set(name, text); err != nil {
			return invalidValue(c, variable, err)
		}
	}

	return nil
}

// lookupVariable returns the environment variable that applies to a flag, and its value.
func lookupVariable(flag string) (variable, value string) {
	variable = envName(flag)
	if _, isSet := os.LookupEnv(variable); !isSet {
		variable = conventionalVariables[flag]
	}

	return variable, os.Getenv(variable)
}

// unknownVariables returns the variables that have our prefix but match no flag.
func unknownVariables(app *urfave.App) []string {
	var unknown []string

	for _, entry := range os.Environ() {
		variable, _, _ := strings.Cut(entry, "=")

		suffix, hasPrefix := strings.CutPrefix(variable, envPrefix)
		if !hasPrefix || kubernetesVariable.MatchString(variable) {
			continue
		}

		flag := strings.ToLower(strings.ReplaceAll(suffix, "_", "-"))
		if !anyCommandHasFlag(app.Commands, flag) {
			unknown = append(unknown, variable)
		}
	}

	return unknown
}

// readConfigFile sets the flags that are still unset. It does nothing if path is empty.
func readConfigFile(c *urfave.Context, path string) error {
	if path == "" {
		return nil
	}

	keys, err := parseConfigFile(path)
	if err != nil {
		return err
	}

	for name, node := range keys {
		location := fmt.Sprintf("%s:%d", path, node.Line)
		if err := applyConfigKey(c, location, name, node); err != nil {
			return err
		}
	}

	return nil
}

func parseConfigFile(path string) (map[string]yaml.Node, error) {
	content, err := os.ReadFile(path)
	if err != nil {
		// The error quotes the path, which may be a misplaced user:password@host.
		if strings.Contains(path, "@") {
			err = errors.Unwrap(err)
		}

		return nil, fault.NewUsage("--config: "+err.Error(), "give --config the path of a readable YAML file")
	}

	var keys map[string]yaml.Node
	if err := yaml.Unmarshal(content, &keys); err != nil {
		// The parser's error may quote a password.
		return nil, fault.NewUsage(path+" is not a valid YAML mapping", "write one key: value pair per line")
	}

	return keys, nil
}

func applyConfigKey(c *urfave.Context, location, name string, node yaml.Node) error {
	if slices.Contains(commandLineOnly, name) {
		message := fmt.Sprintf("%s: --%s is only allowed on the command line", location, name)
		return fault.NewUsage(message, "remove the key "+name)
	}
	if name == "config" {
		return fault.NewUsage(location+": a configuration file cannot include another", "remove the key config")
	}
	if !anyCommandHasFlag(c.App.Commands, name) {
		return fault.NewUsage(fmt.Sprintf("%s: unknown key %s", location, displayName(name)), "use flag names as keys")
	}

	// All commands share one file, so it may contain flags that this one does not have.
	if !takesSetting(c, name) {
		return nil
	}

	if node.Kind != yaml.ScalarNode {
		return fault.NewUsage(fmt.Sprintf("%s: %s is not a single value", location, name), "")
	}
	if err := c.Set(name, node.Value); err != nil {
		return fault.NewUsage(fmt.Sprintf("%s: invalid value for %s: %v", location, name, err), "")
	}

	return nil
}

func anyCommandHasFlag(commands []*urfave.Command, name string) bool {
	return slices.ContainsFunc(commands, func(cmd *urfave.Command) bool {
		return findFlag(cmd.Flags, name) != nil || anyCommandHasFlag(cmd.Subcommands, name)
	})
}
