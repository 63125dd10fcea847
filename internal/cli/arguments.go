package cli

import (
	"fmt"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"
	"github.com/xrash/smetrics"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// urfave/cli v2 accepts a flag only between its command and the first positional argument. This file
// lifts both restrictions, and turns the parser's errors into a message and a hint.

// translateHelp turns the word help, and an empty command line, into --help.
func translateHelp(args []string) []string {
	// The word counts only as the first argument that is not a common flag, or right after it.
	first := 1 + countCommonFlags(args[1:])

	names := args[first:min(first+2, len(args))]
	if i := slices.IndexFunc(names, isFlag); i >= 0 {
		names = names[:i]
	}

	if len(args) > 1 && !slices.Contains(names, "help") {
		return args
	}

	topic := slices.DeleteFunc(slices.Clone(args[first:]), func(arg string) bool { return arg == "help" })

	return slices.Concat(args[:1], topic, []string{"--help"})
}

// isolateHelp reduces a command line that has --help anywhere to the name of its command and that flag. urfave/cli
// would overlook it after an ID, or take it for the value of another flag, and run the command.
func isolateHelp(app *urfave.App, args []string) []string {
	rest := slices.DeleteFunc(slices.Clone(args[1:]), isHelpFlag)
	if len(rest) == len(args[1:]) {
		return args
	}

	var names []string

	commands := app.Commands
	mayBeValue := false

	for len(commands) > 0 {
		rest = rest[countCommonFlags(rest):]
		if len(rest) == 0 {
			break
		}

		word := rest[0]
		rest = rest[1:]

		if cmd := findCommand(commands, word); cmd != nil {
			names = append(names, word)
			commands = cmd.Subcommands
		} else if !isFlag(word) && !mayBeValue {
			// There is no help for an unknown command, which is reported as such.
			return slices.Concat(args[:1], names, []string{word})
		}

		mayBeValue = isFlag(word)
	}

	return slices.Concat(args[:1], names, []string{"--help"})
}

func isHelpFlag(argument string) bool {
	name, _, _ := splitFlag(argument)

	return isFlag(argument) && (name == "help" || name == "h")
}

// countCommonFlags returns the number of leading arguments that are common flags and their values.
func countCommonFlags(args []string) (count int) {
	common := commonFlags()

	for count < len(args) {
		name, _, hasValue := splitFlag(args[count])
		if !isFlag(args[count]) || findFlag(common, name) == nil {
			break
		}

		// Every common flag takes a value.
		count++
		if !hasValue {
			count++
		}
	}

	return min(count, len(args))
}

// moveCommonFlags moves common flags that precede a command name to after it.
func moveCommonFlags(app *urfave.App, args []string) []string {
	var names, flags []string

	commands := app.Commands
	rest := args[1:]

	for len(rest) > 0 && len(commands) > 0 {
		if cmd := findCommand(commands, rest[0]); cmd != nil {
			names = append(names, cmd.Name)
			commands = cmd.Subcommands
			rest = rest[1:]

			continue
		}

		length := countCommonFlags(rest)
		if length == 0 {
			break
		}

		flags = append(flags, rest[:length]...)
		rest = rest[length:]
	}

	return slices.Concat(args[:1], names, flags, rest)
}

// readArguments returns the positional arguments, and sets the flags that follow them.
func readArguments(c *urfave.Context) ([]string, error) {
	var positional []string

	for rest := c.Args().Slice(); len(rest) > 0; {
		argument := rest[0]
		rest = rest[1:]

		if !isFlag(argument) {
			if containsCredentials(argument) {
				return nil, commandUsageError(c, "invalid argument: "+errCredentials.Error())
			}

			positional = append(positional, argument)

			continue
		}

		name, text, hasValue := splitFlag(argument)

		switch flag := findFlag(c.Command.Flags, name); {
		case flag == nil:
			return nil, unknownFlag(c, name)
		case hasValue:
		case !flag.TakesValue():
			text = "true"
		case len(rest) == 0:
			return nil, commandUsageError(c, "flag needs an argument: --"+name)
		default:
			text = rest[0]
			rest = rest[1:]
		}

		if err := c.Set(name, text); err != nil {
			return nil, invalidValue(c, "--"+name, err)
		}
	}

	return positional, nil
}

func isFlag(argument string) bool {
	return strings.HasPrefix(argument, "-")
}

func splitFlag(argument string) (name, value string, hasValue bool) {
	return strings.Cut(strings.TrimLeft(argument, "-"), "=")
}

func findCommand(commands []*urfave.Command, name string) *urfave.Command {
	for _, cmd := range commands {
		if cmd.Name == name {
			return cmd
		}
	}

	return nil
}

// unknownCommand is the action of the program and of each group. It runs if no subcommand matched.
func unknownCommand(c *urfave.Context) error {
	word := c.Args().First()
	if word == "" {
		return commandUsageError(c, "no command given")
	}

	message := fmt.Sprintf("unknown command %q", displayName(word))
	var names []string
	for _, cmd := range c.Command.VisibleCommands() {
		names = append(names, cmd.Name)
	}

	if suggestion := closest(names, word); suggestion != "" {
		return fault.NewUsage(message, c.Command.HelpName+" "+suggestion)
	}

	return commandUsageError(c, message)
}

// closest returns the name that a word abbreviates or misspells, or "". A distant guess could lead from a harmless
// wish to a harmful command, as from pause to prune.
func closest(names []string, word string) string {
	const (
		minPrefix = 4
		longWord  = 8
	)

	// Prefixes come first, because "stat" is also a misspelling of start.
	for _, name := range names {
		if len(word) >= minPrefix && strings.HasPrefix(name, word) {
			return name
		}
	}

	letters := func(s string) string { return string(slices.Sorted(slices.Values([]byte(s)))) }

	for _, name := range names {
		// Swapping two letters takes two edits. Another beginning makes another word, such as reinstall.
		isLongAndAlike := len(word) >= longWord && word[0] == name[0]

		allowed := 1
		if isLongAndAlike || letters(name) == letters(word) {
			allowed = 2
		}

		if smetrics.WagnerFischer(name, word, 1, 1, 1) <= allowed {
			return name
		}
	}

	return ""
}

// usageError rewords an error of package flag. Those errors have no types, and may quote a value.
func usageError(c *urfave.Context, err error, _ bool) error {
	for _, flag := range c.Command.Flags {
		if err := parseError(flag); err != nil {
			return invalidValue(c, "--"+flagName(flag), err)
		}
	}

	// Package flag has no error type for an unknown flag, so only the text identifies it.
	if name, ok := strings.CutPrefix(err.Error(), "flag provided but not defined: -"); ok {
		return unknownFlag(c, name)
	}
	if containsCredentials(err.Error()) {
		return invalidValue(c, "a flag", errCredentials)
	}

	return commandUsageError(c, strings.ReplaceAll(err.Error(), " -", " --"))
}

func unknownFlag(c *urfave.Context, name string) error {
	message := "unknown flag --" + displayName(name)

	var names []string
	for _, flag := range c.Command.Flags {
		names = append(names, flagName(flag))
	}

	switch nearest := closest(names, name); {
	case nearest != "":
		return fault.NewUsage(message, "did you mean --"+nearest+"?")
	case len(c.Command.Subcommands) > 0:
		return fault.NewUsage(message, "put flags after the whole command, as listed by: "+c.Command.HelpName+" --help")
	default:
		return commandUsageError(c, message)
	}
}

func invalidValue(c *urfave.Context, setting string, err error) error {
	return commandUsageError(c, fmt.Sprintf("invalid value for %s: %v", setting, err))
}

// commandUsageError returns a usage error that refers to the help of the current command.
func commandUsageError(c *urfave.Context, message string) error {
	return fault.NewUsage(message, c.Command.HelpName+" --help")
}
