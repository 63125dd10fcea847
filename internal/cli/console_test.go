package cli

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSmallScreenKeepsTheHeadline(t *testing.T) {
	testenv.Slow(t)

	const width, height = 12, 3

	got := renderScreen("Nothing is waiting.\n0123456789abcdef\nstate\n", width, height)

	// The headline is wrapped, the long word is truncated, and the last line does not fit.
	want := cursorHome +
		"Nothing is" + clearRestOfLine + "\n" +
		"waiting." + clearRestOfLine + "\n" +
		"0123456789a" + clearBelow

	if got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
