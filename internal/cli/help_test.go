package cli_test

import (
	"slices"
	"strings"
	"testing"
)

// definitionFlags are accepted by all commands.
var definitionFlags = []string{
	"--table", "--columns", "--payload-type", "--time-zone", "--time-unit",
	"--publication", "--stream", "--subject", "--format", "--source",
}

func TestProgramHelpFitsOnOneScreen(t *testing.T) {
	t.Parallel()

	for _, arguments := range []string{"", "help", "--help"} {
		help, _ := environment{}.run(t, 0, strings.Fields(arguments)...)

		if lines := strings.Count(help, "\n"); lines > 50 {
			t.Errorf("%q prints %d lines, want at most 50", arguments, lines)
		}

		for line := range strings.SplitSeq(help, "\n") {
			if len(line) > 100 {
				t.Errorf("%q prints a line of more than 100 columns: %s", arguments, line)
			}
		}
	}
}

func TestHelpListsExamplesAndOnlyRelevantFlags(t *testing.T) {
	t.Parallel()

	walkHelp(t, "", func(command, help string) {
		expectContains(t, help, "\nExamples:\n")

		name, _, _ := strings.Cut(command, " ")

		isGroup := len(listedCommands(help)) > 0
		if !isGroup && !slices.Contains([]string{"dev", "completion", "version"}, name) {
			expectContains(t, help, "\n  --database-url ")
			expectContains(t, help, "\n  --nats-creds ")
		}

		definesOutbox := name == "setup"
		for _, flag := range definitionFlags {
			if isListed := strings.Contains(help, "\n  "+flag+" "); isListed != definesOutbox {
				t.Errorf("the help of %q lists %s: %t, want %t", command, flag, isListed, definesOutbox)
			}
		}
	})
}
