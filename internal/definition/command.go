package definition

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Command is a command line that an error message suggests as a hint. A hint has to work as printed:
// for the outbox billing, a plain "outbox-cdc recover" would act on the wrong outbox.
// [Outbox.CommandLine] therefore adds the flags that select the outbox, quoted for a shell.
type Command struct {
	// Name is the program and its command, such as "outbox-cdc setup".
	Name string

	Flags []Flag
}

// Flag is one flag of a [Command].
type Flag struct {
	// Name has no dashes.
	Name string

	// Word is the value in shell syntax. It is empty for a flag that takes none.
	Word string
}

// With returns a copy of the command in which a flag has the given value.
func (c Command) With(name, value string) Command {
	c.Flags = slices.DeleteFunc(slices.Clone(c.Flags), func(flag Flag) bool { return flag.Name == name })
	c.Flags = append(c.Flags, Flag{Name: name, Word: QuoteShell(value)})

	return c
}

// String returns the command for a POSIX shell.
func (c Command) String() string {
	words := []string{c.Name}

	for _, flag := range c.Flags {
		words = append(words, "--"+flag.Name)
		if flag.Word != "" {
			words = append(words, flag.Word)
		}
	}

	return strings.Join(words, " ")
}

var plainWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// QuoteShell returns text as one word for a POSIX shell, in quotes only if it needs them.
func QuoteShell(text string) string {
	if plainWord.MatchString(text) {
		return text
	}

	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// Command returns the command line that applies a command, such as "recover", to this outbox. It is
// the same for every user who has the two URLs in the environment.
func (o Outbox) Command(command string) string {
	return o.CommandLine(command).String()
}

// CommandLine is like [Outbox.Command], but the result can be extended. An outbox that setup has
// stored needs only its name. A [Proposed] outbox exists only as flags, so the command repeats each
// setting that differs from the default.
func (o Outbox) CommandLine(command string) Command {
	line := Command{Name: "outbox-cdc " + command}

	if o.Slot != DefaultSlot && o.Slot != "" {
		line = line.With("slot", o.Slot)
	}
	if o.StateSchema != DefaultStateSchema && o.StateSchema != "" {
		line = line.With("state-schema", o.StateSchema)
	}

	if o.Lifecycle != Proposed {
		return line
	}

	for _, difference := range Differences(Request{Slot: o.Slot}.Propose(), o) {
		// No other command takes the archive.
		if difference.Setting != SettingArchive || strings.HasPrefix(command, "setup") {
			line = line.With(difference.Setting, difference.New)
		}
	}

	// --columns is kept even if it repeats the defaults: any mapping means that the table is the user's.
	if !o.Columns.IsZero() {
		line = line.With(SettingColumns, FormatMapping(o.Columns))
	}

	return line
}

// ChangeCommand returns the beginning of a hint that changes settings, to which the caller adds
// their flags. That is "outbox-cdc setup --update" for a stored outbox. A proposed one has nothing to
// update yet, so its hint reads "repeat the command with".
func (o Outbox) ChangeCommand() Command {
	if o.Lifecycle == Proposed {
		return Command{Name: "repeat the command with"}
	}

	return o.CommandLine("setup --update")
}

// FixCommand returns how to change one setting.
func (o Outbox) FixCommand(setting, value string) string {
	return o.ChangeCommand().With(setting, value).String()
}

// CompleteHint gives the error for a missing or permanently unusable stream its hint, which package sink cannot,
// because it does not know the outbox. It returns any other error unchanged.
func (o Outbox) CompleteHint(err error) error {
	var hint string

	switch {
	case fault.Is(err, fault.CodeStreamMissing):
		hint = o.MissingStreamHint()
	case sink.NeedsNewStream(err) && o.Lifecycle != Proposed:
		// The stream of a stored outbox cannot be changed to another one.
		hint = fmt.Sprintf("nats stream backup %[1]s %[1]s.backup && nats stream rm %[1]s && %[2]s", QuoteShell(o.Stream), o.MissingStreamHint())
	default:
		return err
	}

	failure := *fault.Classify(err)
	failure.Hint = hint

	return &failure
}

// MissingStreamHint returns the command that creates the outbox's stream.
func (o Outbox) MissingStreamHint() string {
	if o.Lifecycle == Proposed {
		return o.Command("setup")
	}

	return o.Command("recover") + " # as the NATS administrator; it publishes the old events again. If the stream has never existed, run setup"
}
