package wire_test

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

func TestHeaderNamesAreASCIITokens(t *testing.T) {
	for _, name := range []string{"a", "X-y_z!"} {
		if !wire.ValidHeaderName(name) {
			t.Errorf("name %q is invalid", name)
		}
	}

	for _, name := range []string{"", "a b", "a:", "a\r\nb", "ä", "\x7f"} {
		if wire.ValidHeaderName(name) {
			t.Errorf("name %q is valid", name)
		}
	}
}

func TestHeaderValuesCannotTerminateTheirLine(t *testing.T) {
	for value, want := range map[string]string{
		"":           "",
		"a b":        "a b",
		" a ":        "%20a%20",
		"a\r\nb\x00": "a%0D%0Ab%00",
		"\u0085ä":    "%C2%85ä",
	} {
		if got := string(wire.AppendHeaderValue(nil, value)); got != want {
			t.Errorf("value %q: got %q, want %q", value, got, want)
		}
	}
}
