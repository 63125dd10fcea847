package cli

import (
	"context"
	"io"
	"os/exec"
	"strings"
	"testing"
)

func TestEveryCommandHasExamplesThatParse(t *testing.T) {
	t.Parallel()

	for _, section := range commands() {
		visitCommands("", section.commands, func(name string, cmd *command) {
			if len(cmd.examples) == 0 {
				t.Errorf("%s has no example", name)
			}

			for _, example := range cmd.examples {
				if got := parseExample(t, example); got != name {
					t.Errorf("%q runs %q, want %q", example.arguments, got, name)
				}
			}
		})
	}
}

// parseExample returns the name of the command that an example would run.
func parseExample(t *testing.T, example example) (invoked string) {
	t.Helper()

	sections := commands()
	for _, section := range sections {
		visitCommands("", section.commands, func(name string, cmd *command) {
			cmd.run = func(context.Context, *invocation) error {
				invoked = name
				return nil
			}
		})
	}

	// The shell removes the quotes.
	arguments, _, _ := strings.Cut(example.arguments, " > ")

	words, err := exec.CommandContext(t.Context(), "sh", "-c", `printf '%s\n' outbox-cdc `+arguments).Output()
	if err != nil {
		t.Fatalf("%s: %v", arguments, err)
	}

	program := newProgram(&console{stdout: io.Discard, stderr: io.Discard}, sections)
	if err := program.RunContext(t.Context(), strings.Split(strings.TrimSpace(string(words)), "\n")); err != nil {
		t.Errorf("%s: %v", arguments, err)
	}

	return invoked
}

// visitCommands calls visit with each command that is not a group, and its full name.
func visitCommands(prefix string, commands []command, visit func(name string, cmd *command)) {
	for i, cmd := range commands {
		if cmd.run != nil {
			visit(prefix+cmd.name, &commands[i])
		}

		visitCommands(prefix+cmd.name+" ", cmd.subcommands, visit)
	}
}
