package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Main runs the program and returns its exit code.
func Main() int {
	o := &options{stdout: os.Stdout}
	o.stderr = o.secrets.Writer(os.Stderr)
	err := untilSignal(func(ctx context.Context) error { return o.app().RunContext(ctx, o.flagsLast(os.Args)) })
	if err != nil {
		failure, hint := fault.Describe(err)
		o.sayProblem("outbox-cdc", failure, hint)
	}
	return fault.ExitCode(err)
}

func (o *options) app() *urfave.App {
	stringify := urfave.FlagStringer
	urfave.FlagStringer = func(f urfave.Flag) string {
		text, _, _ := strings.Cut(stringify(f), " [$") // commonHelp says how the variables are named
		return strings.TrimSuffix(text, " (default: false)")
	}
	o.all = []*urfave.Command{
		o.startCommand(), o.setupCommand(), o.checkCommand(), o.statusCommand(), o.tailCommand(), o.verifyCommand(), o.replayCommand(),
		o.recoverCommand(), o.deadLetterCommand(), o.pruneCommand(), o.waitCommand(), o.drillCommand(), o.slotCommand(),
		o.publicationCommand(), o.migrateCommand(), o.devCommand(), o.completionCommand(), o.versionCommand(),
	}
	return &urfave.App{
		Name: "outbox-cdc", Usage: "forwards committed rows of a PostgreSQL outbox table to NATS JetStream",
		Version: buildVersion().String(), HideHelpCommand: true, EnableBashCompletion: true, Commands: o.all,
		Writer: o.stdout, ErrWriter: o.stderr, CustomAppHelpTemplate: helpTemplate + o.commonHelp(),
		Action: unknownCommand, OnUsageError: usageError,
		ExitErrHandler: func(*urfave.Context, error) {}, // otherwise urfave calls os.Exit
	}
}

// flagsLast moves common flags that stand before the name of a command behind it, where urfave/cli takes them.
func (o *options) flagsLast(args []string) []string {
	words, flags, rest, common := args[:1:1], []string(nil), args[1:], o.commonFlags("")
	for commands := o.all; len(rest) > 0 && len(commands) > 0; {
		if name, _, hasValue := strings.Cut(strings.TrimLeft(rest[0], "-"), "="); strings.HasPrefix(rest[0], "-") {
			if !slices.ContainsFunc(common, func(f urfave.Flag) bool { return f.Names()[0] == name }) {
				break
			}
			n := 2 // all of them take a value
			if hasValue || len(rest) < 2 {
				n = 1
			}
			flags, rest = append(flags, rest[:n]...), rest[n:]
			continue
		}
		i := slices.IndexFunc(commands, func(c *urfave.Command) bool { return c.Name == rest[0] })
		if i < 0 {
			break
		}
		words, rest, commands = append(words, rest[0]), rest[1:], commands[i].Subcommands
	}
	return slices.Concat(words, flags, rest)
}

// command returns a command that takes the common flags beside its own.
func (o *options) command(name, usage, description string, run func(context.Context) error, flags ...urfave.Flag) *urfave.Command {
	return &urfave.Command{
		Name: name, Usage: usage, Description: description, Flags: slices.Concat(flags, o.commonFlags(name)),
		HideHelpCommand: true, CustomHelpTemplate: helpTemplate + "\nCommon flags: outbox-cdc --help\n", OnUsageError: usageError,
		Action: func(c *urfave.Context) error {
			if err := o.prepare(c); err != nil {
				return err
			}
			return run(c.Context)
		},
	}
}

func group(name, usage, description string, commands ...*urfave.Command) *urfave.Command {
	return &urfave.Command{
		Name: name, Usage: usage, Description: description, Subcommands: commands, HideHelpCommand: true,
		CustomHelpTemplate: helpTemplate, OnUsageError: usageError, Action: unknownCommand,
	}
}

func unknownCommand(c *urfave.Context) error {
	help := strings.TrimSpace(c.Command.HelpName + " --help")
	if !c.Args().Present() {
		return fault.NewUsage("no command given", help)
	}
	word := c.Args().First()
	for _, known := range c.Command.Subcommands {
		if strings.HasPrefix(known.Name, word) { // urfave would take stat for start
			return fault.NewUsage(fmt.Sprintf("unknown command %q", word), c.Command.HelpName+" "+known.Name)
		}
	}
	if _, near, _ := strings.Cut(urfave.SuggestCommand(c.Command.Subcommands, word), `"`); strings.HasPrefix(near, word[:1]) {
		help = c.Command.HelpName + " " + strings.TrimRight(near, `"?`)
	}
	return fault.NewUsage(fmt.Sprintf("unknown command %q", word), help)
}

// usageError turns what the flag package says into one line and a hint.
func usageError(c *urfave.Context, err error, _ bool) error {
	text := strings.ReplaceAll(err.Error(), " -", " --")
	hint := c.Command.HelpName + " --help"
	if name, ok := strings.CutPrefix(text, "flag provided but not defined: --"); ok {
		name = strings.TrimPrefix(name, "-")
		text = "unknown flag --" + name
		if near := urfave.SuggestFlag(c.Command.Flags, name, true); strings.HasPrefix(near, "--"+name[:min(2, len(name))]) {
			hint = "did you mean " + near + "?"
		} else if len(c.Command.Subcommands) > 0 {
			hint = "give flags after the name of the command"
		}
	}
	return fault.NewUsage(text, hint)
}

// untilSignal ends the context of work at the first SIGINT or SIGTERM, and the process at the second.
func untilSignal(work func(context.Context) error) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	done := make(chan error, 1)
	// Owns the work of the command; waited for below, except after a second signal.
	go func() { done <- work(ctx) }()
	var first time.Time
	for {
		select {
		case err := <-done:
			if ctx.Err() != nil && (errors.Is(err, context.Canceled) || pg.SQLState(err) == "57014") { // the statement was cancelled
				return fault.NewTransient("interrupted by a signal", "run it again", nil)
			}
			return err
		case <-signals:
			if first.IsZero() {
				first = time.Now()
				cancel()
			} else if time.Since(first) > 100*time.Millisecond { // timeout(1) sends the first signal twice
				return fault.NewTransient("", "outbox-cdc start # continues from the slot", fault.ErrForcedShutdown)
			}
		}
	}
}
