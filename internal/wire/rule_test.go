package wire_test

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

func TestSubjectsWithWildcardsBlanksOrEmptyTokensAreRefused(t *testing.T) {
	for subject, valid := range map[string]bool{
		"a": true, "a.b": true, "a.ä.%20": true, "$SYS.a": true, // reserved, and yet a subject
		"": false, ".": false, "a.": false, ".a": false, "a..b": false, "a b": false, "a\tb": false, "a\x00": false, "a\x7f": false,
		"a.*": false, "a.>": false, "a*b": false, "a\xff": false,
	} {
		if reason := wire.InvalidSubject(subject); (reason == "") != valid {
			t.Errorf("subject %q: got %q", subject, reason)
		}
	}
	for subject, reserved := range map[string]bool{"$JS.API.x": true, "_INBOX.a": true, "_INBOXES": true, "a.$b": false, "_inbox": false} {
		if wire.ReservedSubject(subject) != reserved {
			t.Errorf("subject %q: reserved is not %t", subject, reserved)
		}
	}
}

func TestHeaderNamesAndValuesCannotEndTheirLine(t *testing.T) {
	for name, valid := range map[string]bool{"a": true, "X-y_z!": true, "": false, "a b": false, "a:": false, "a\r\nb": false, "ä": false,
		"\x7f": false} {
		if wire.ValidHeaderName(name) != valid {
			t.Errorf("name %q: valid is not %t", name, valid)
		}
	}
	for value, want := range map[string]string{"a b": "a b", " a ": "%20a%20", "a\r\nb\x00": "a%0D%0Ab%00", "\u0085ä": "%C2%85ä", "": ""} {
		if got := string(wire.AppendHeaderValue(nil, value)); got != want {
			t.Errorf("value %q: got %q, want %q", value, got, want)
		}
	}
}
