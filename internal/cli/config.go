package cli

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v3"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// readArguments reads IDs, and flags behind them: urfave stops at the first argument that is no flag.
func (o *options) readArguments(c *urfave.Context) error {
	for rest := c.Args().Slice(); len(rest) > 0; {
		argument := rest[0]
		rest = rest[1:]
		if !strings.HasPrefix(argument, "-") {
			o.ids = append(o.ids, argument)
			continue
		}
		name, text, given := strings.Cut(strings.TrimLeft(argument, "-"), "=")
		flag := find(c.Command.Flags, name)
		if flag == nil {
			return usageError(c, fmt.Errorf("flag provided but not defined: -%s", name), false)
		}
		if !given {
			text = "true"
			if flag.TakesValue() {
				if len(rest) == 0 {
					return fault.NewUsage("flag needs an argument: --"+name, c.Command.HelpName+" --help")
				}
				text, rest = rest[0], rest[1:]
			}
		}
		if err := c.Set(name, text); err != nil {
			return fault.NewUsage(fmt.Sprintf("invalid value for flag --%s: %v", name, err), c.Command.HelpName+" --help")
		}
	}
	if len(o.ids) > 0 && c.Command.ArgsUsage == "" {
		return fault.NewUsage(c.Command.Name+" takes no arguments but flags", c.Command.HelpName+" --help")
	}
	return nil
}

func find(flags []urfave.Flag, name string) urfave.DocGenerationFlag {
	for _, f := range flags {
		if f, ok := f.(urfave.DocGenerationFlag); ok && f.Names()[0] == name {
			return f
		}
	}
	return nil
}

// readConfig sets the flags that were given neither as such nor in the environment.
func (o *options) readConfig(c *urfave.Context) error {
	content, err := os.ReadFile(o.config)
	if err != nil {
		return fault.NewUsage("--config: "+err.Error(), "")
	}
	var file map[string]yaml.Node
	if err := yaml.Unmarshal(content, &file); err != nil {
		return fault.NewUsage(o.config+" is not a YAML file with a key and a value on each line", "") // the parser's text can contain a password
	}
	for name, node := range file {
		switch {
		case slices.Contains(commandLineOnly, name):
			return fault.NewUsage(fmt.Sprintf("%s:%d: --%s is only allowed on the command line", o.config, node.Line, name), "remove the key "+name)
		case !o.known(name):
			return fault.NewUsage(fmt.Sprintf("%s:%d: unknown key %s", o.config, node.Line, name), "keys are named as the flags")
		case find(c.Command.Flags, name) == nil || c.IsSet(name):
			continue
		case node.Kind != yaml.ScalarNode:
			return fault.NewUsage(fmt.Sprintf("%s:%d: %s is not a single value", o.config, node.Line, name), "")
		}
		if err := c.Set(name, node.Value); err != nil {
			return fault.NewUsage(fmt.Sprintf("%s:%d: invalid value for %s: %v", o.config, node.Line, name, err), "")
		}
	}
	return nil
}

// checkEnvironment rejects variables for flags that are only allowed on the command line.
func checkEnvironment() error {
	for _, flag := range commandLineOnly {
		if variable := envName(flag); os.Getenv(variable) != "" {
			return fault.NewUsage(fmt.Sprintf("%s is set, but --%s is only allowed on the command line", variable, flag), "unset "+variable)
		}
	}

	return nil
}

// known reports whether a command has the flag.
func (o *options) known(flag string) bool {
	var in func([]*urfave.Command) bool
	in = func(commands []*urfave.Command) bool {
		for _, c := range commands {
			if find(c.Flags, flag) != nil || in(c.Subcommands) {
				return true
			}
		}
		return false
	}
	return in(o.all)
}

// ofKubernetes matches the variables that a container gets for a service with the name outbox-cdc.
var ofKubernetes = regexp.MustCompile(`^OUTBOX_CDC_(SERVICE|PORT)(_|$)`)

func (o *options) warnOfVariables() {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		flag, ours := strings.CutPrefix(name, envPrefix)
		if ours && !ofKubernetes.MatchString(name) && !o.known(strings.ToLower(strings.ReplaceAll(flag, "_", "-"))) {
			o.log.Warn("an environment variable belongs to no flag", "name", name)
		}
	}
}
