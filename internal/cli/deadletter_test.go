package cli_test

import (
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// crossedDeadLettersSQL stores dead letter 1 for event 2, 2 for event 1, 3 for event 4 and 4 for event 3.
const crossedDeadLettersSQL = `
	INSERT INTO outbox_cdc.outbox_dead_letter (source, position, event_id, reason_code, reason, attempts)
	SELECT '1/shop', '1:0/8:' || number, event_id, 'refused', '', 1
	FROM unnest(ARRAY['2', '1', '4', '3']) WITH ORDINALITY AS letter (event_id, number)`

func TestNumericEventIDIsNotANumber(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env["OUTBOX_CDC_SOURCE"] = "shop"
	env.run(t, 0, "setup")
	env.exec(t, crossedDeadLettersSQL)

	for argument, want := range map[string]string{"1": "1", "--number=1": "2"} {
		stdout, _ := env.run(t, 0, "dead-letter", "show", "--json", argument)
		if got := parseJSON(t, stdout)["event_id"]; got != want {
			t.Errorf("show %s: got event %v, want %s", argument, got, want)
		}
	}

	expectOpen := func(want ...string) {
		t.Helper()

		got := env.query(t, "SELECT event_id FROM outbox_cdc.outbox_dead_letter WHERE resolved_at IS NULL ORDER BY event_id")
		if !slices.Equal(got, want) {
			t.Fatalf("the dead letters of events %v are open, want %v", got, want)
		}
	}

	env.run(t, 0, "dead-letter", "discard", "1", "--yes")
	expectOpen("2", "3", "4")

	// Number 2 has just been discarded, and must not be taken for event 2.
	env.run(t, 3, "dead-letter", "discard", "--number", "2", "--yes")
	expectOpen("2", "3", "4")

	env.run(t, 0, "dead-letter", "discard", "--number", "1", "--number", "3", "--yes")
	expectOpen("3")
}

func TestDeadLetterMayBeNamedTwice(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env["OUTBOX_CDC_SOURCE"] = "shop"
	env.run(t, 0, "setup")
	env.exec(t, crossedDeadLettersSQL)

	env.run(t, 3, "dead-letter", "discard", "1", "1", "9", "--yes")

	stdout, _ := env.run(t, 0, "dead-letter", "discard", "1", "1", "--number", "2", "--number", "2", "--yes")
	expectContains(t, stdout, "discarded 1 dead letter")
}
