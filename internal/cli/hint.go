package cli

import (
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Other packages write hints such as "outbox-cdc recover # why" without knowing how the program was
// invoked. This file fits them to the command line.

// hintServerLogs is the last resort, for a failure that check cannot explain.
const hintServerLogs = "look for the cause in the logs of PostgreSQL and NATS"

// completeHint adds the flags without which a hinted command would act on another outbox or server.
// A hint that names the current command keeps all of its flags.
func (c *console) completeHint(hint string) string {
	line, comment, hasComment := strings.Cut(hint, " # ")

	words := strings.Fields(line)
	if !strings.HasPrefix(line, "outbox-cdc ") || slices.Contains(words, "--help") {
		return hint
	}

	completed := config.Command{Name: line}

	for _, flag := range c.command.Flags {
		isRelevant := c.namesCurrentCommand(line) || selectsTarget(flag.Name)
		if isRelevant && !slices.Contains(words, "--"+flag.Name) {
			completed.Flags = append(completed.Flags, flag)
		}
	}

	if hasComment {
		return completed.String() + " # " + comment
	}

	return completed.String()
}

// problemHint is like completeHint, but replaces a hint that would only repeat the current command.
func (c *console) problemHint(hint string) string {
	for _, candidate := range []string{hint, fault.HintCheck} {
		if !c.repeatsCurrentCommand(candidate) {
			return c.completeHint(candidate)
		}
	}

	return hintServerLogs
}

// completeFindings returns a copy of the findings whose fixes have passed through problemHint.
func (c *console) completeFindings(findings check.Findings) check.Findings {
	completed := slices.Clone(findings)
	for i, finding := range completed {
		completed[i].Fix = c.problemHint(finding.Fix)
	}

	return completed
}

func (c *console) namesCurrentCommand(line string) bool {
	return c.command.Name != "" && strings.HasPrefix(line+" ", c.command.Name+" ")
}

// repeatsCurrentCommand reports whether a hint names the current command and adds no argument.
func (c *console) repeatsCurrentCommand(hint string) bool {
	line, _, _ := strings.Cut(hint, " # ")
	if !c.namesCurrentCommand(line) {
		return false
	}

	// Each flag is compared together with its value.
	given := strings.Split(c.command.String(), " --")
	isNew := func(argument string) bool { return !slices.Contains(given, argument) }

	return !slices.ContainsFunc(strings.Split(line, " --"), isNew)
}

func selectsTarget(flag string) bool {
	return findFlag(commonFlags(), flag) != nil && !strings.HasPrefix(flag, "log-")
}
