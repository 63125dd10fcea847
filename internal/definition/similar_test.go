package definition_test

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
)

func TestNearMissesExcludeDeliberateSiblings(t *testing.T) {
	for names, want := range map[[2]string]bool{
		{"outboxevent", "OutboxEvent"}:  true,
		{"outbox_event", "OutboxEvent"}: true,
		{"outbox", "outboxes"}:          true,
		{"outbox", "outbx"}:             true,
		{"outbox", "uotbox"}:            true,
		{"outbox", "outbix"}:            true,
		{"outbox", "outbox2"}:           false,
		{"outbox", "outbox_v2"}:         false,
		{"outbox", "outbox_orders"}:     false,
		{"outbox_a", "outbox_b"}:        false,
		{"outbox", "inbox"}:             false,
		{"events", "agents"}:            false,
	} {
		if got := definition.IsNearMiss(names[0], names[1]); got != want {
			t.Errorf("%q: got %t, want %t", names, got, want)
		}
	}
}
