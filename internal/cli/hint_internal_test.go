package cli

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
)

func TestHintsKeepFlagsAndNeverRepeatTheCommand(t *testing.T) {
	flags := []config.Flag{{Name: "max-age", Word: "1h"}, {Name: "slot", Word: "a"}, {Name: "log-level", Word: "warn"}}

	tests := []struct{ command, hint, want string }{
		{"setup", "outbox-cdc recover # why", "outbox-cdc recover --slot a # why"},
		{"setup", "outbox-cdc setup --slot b", "outbox-cdc setup --slot b --max-age 1h --log-level warn"},
		{"setup", "outbox-cdc setup --help", "outbox-cdc setup --help"},
		{"setup", "nats account info", "nats account info"},
		{"setup", "outbox-cdc setup", "outbox-cdc check --slot a"},
		{"setup", "outbox-cdc setup --slot a", "outbox-cdc check --slot a"},
		{"check", "outbox-cdc check # why", hintServerLogs},
	}

	for _, test := range tests {
		out := &console{command: config.Command{Name: "outbox-cdc " + test.command, Flags: flags}}

		if got := out.problemHint(test.hint); got != test.want {
			t.Errorf("%q after %s: got %q, want %q", test.hint, test.command, got, test.want)
		}
	}
}
