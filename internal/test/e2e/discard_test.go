package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// newOutboxWithHold returns an outbox without a forwarder, in which one dead letter holds one event.
func newOutboxWithHold(t *testing.T) (o *outbox, poison, held string) {
	t.Helper()

	o = newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()

	poison = o.insertHold("a", 1)
	o.deliverAllButDeadLetters()
	f.stop()

	return o, poison, o.idsOf("a")[1]
}

func TestFailedRetryKeepsItsNumber(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, _ := newOutboxWithHold(t)
	o.startStreaming()

	for range 2 {
		expectError(t, o.run("dead-letter", "retry", "--number", "1"), exitOperator, "dead letter 1:", "--number 1 ")
	}

	shown := documentOf[map[string]any](o, exitOK, "dead-letter", "show", "--number", "1")
	if shown["event_id"] != poison || shown["id"] != 1.0 || shown["attempts"] != 3.0 {
		t.Errorf("dead letter 1 is %v, want the third attempt of %s", shown, poison)
	}
}

func TestRetryOfADiscardedEventFails(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, _, held := newOutboxWithHold(t)
	o.exec(correctTopicsSQL)

	retry := o.run("dead-letter", "retry", "--all")
	o.expectValue("true", "SELECT bool_and(is_queued)::text FROM "+deadLetterTable)
	o.succeed("dead-letter", "discard", "--all", "--yes")

	o.startStreaming()
	expectError(t, retry, exitOperator, "discarded in the meantime", "replay")
	o.expectStored(held)
}
