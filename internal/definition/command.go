package definition

import (
	"regexp"
	"slices"
	"strings"
)

// Command is a command line for a hint.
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
