package e2e

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestTailPrintsEventsAsTheyCommit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	lsnBefore := o.confirmed()

	tail := o.run("tail", "--limit", "2")
	tail.WaitLine("waiting for events", testenv.Timeout)
	id := o.insertEvent("a", `{"n": 1}`)
	o.insertEvent("a", `{"n": 2}`)
	tail.WaitExit(0, testenv.Timeout)

	var first struct {
		Subject string            `json:"subject"`
		Headers map[string]string `json:"headers"`
		Body    struct {
			Payload struct{ N int } `json:"payload"`
		} `json:"body"`
	}
	firstLine, _, _ := strings.Cut(tail.Stdout(), "\n")
	if err := json.Unmarshal([]byte(firstLine), &first); err != nil {
		t.Fatal(err)
	}

	if want := o.stream + ".order.placed"; first.Subject != want {
		t.Errorf("subject %s, want %s", first.Subject, want)
	}
	if first.Headers["Nats-Msg-Id"] != id || first.Body.Payload.N != 1 {
		t.Errorf("tail printed %s, want event %s with n = 1", firstLine, id)
	}

	if lsnAfter := o.confirmed(); lsnAfter != lsnBefore {
		t.Errorf("tail moved the forwarder's slot from %s to %s", lsnBefore, lsnAfter)
	}
}
