package cli

import (
	"cmp"
	"fmt"
	"os"
	"strings"

	"github.com/mitchellh/go-wordwrap"
	"golang.org/x/term"
)

// ANSI escape sequences.
const (
	cursorHome      = "\x1b[H"
	clearRestOfLine = "\x1b[K"
	clearBelow      = "\x1b[J"
)

const (
	defaultScreenWidth  = 80
	defaultScreenHeight = 24
)

// printFrame replaces the contents of the terminal with text. Without a terminal, it appends text.
func (c *console) printFrame(text string) error {
	stdout := int(os.Stdout.Fd())
	if !term.IsTerminal(stdout) {
		return c.printRaw(text + "\n")
	}

	width, height, _ := term.GetSize(stdout) // Some terminals report no size.

	return c.printRaw(renderScreen(text, cmp.Or(width, defaultScreenWidth), cmp.Or(height, defaultScreenHeight)))
}

// renderScreen returns the sequence that draws as much of text as fits on the terminal. It
// overwrites the previous frame, because clearing the screen first would flicker.
func renderScreen(text string, width, height int) string {
	// Writing to the last column makes some terminals wrap.
	width--

	lines := strings.Split(wordwrap.WrapString(text, uint(width)), "\n")
	lines = lines[:min(len(lines), height)]

	// A single word may still be longer than a line.
	for i, line := range lines {
		lines[i] = fmt.Sprintf("%.*s", width, line)
	}

	return cursorHome + strings.Join(lines, clearRestOfLine+"\n") + clearBelow
}
