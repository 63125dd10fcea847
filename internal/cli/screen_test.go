package cli

import "testing"

func TestSmallScreenKeepsTheHeadline(t *testing.T) {
	got := renderScreen("Nothing is waiting.\n0123456789abcdef\nstate\n", 12, 3)
	want := "\x1b[HNothing is\x1b[K\nwaiting.\x1b[K\n0123456789a\x1b[J"

	if got != want {
		t.Errorf("%q, want %q", got, want)
	}
}
