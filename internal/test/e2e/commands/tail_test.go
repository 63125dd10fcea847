package commands

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestTailPrintsEventsAsTheyCommit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	lsnBefore := o.Confirmed()

	tail := o.Run("tail", "--limit", "2")
	tail.WaitLine("waiting for events", testenv.Timeout)
	id := o.InsertEvent("a", `{"n": 1}`)
	o.InsertEvent("a", `{"n": 2}`)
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

	if want := o.Stream + ".order.placed"; first.Subject != want {
		t.Errorf("subject %s, want %s", first.Subject, want)
	}
	if first.Headers["Nats-Msg-Id"] != id || first.Body.Payload.N != 1 {
		t.Errorf("tail printed %s, want event %s with n = 1", firstLine, id)
	}

	if lsnAfter := o.Confirmed(); lsnAfter != lsnBefore {
		t.Errorf("tail moved the forwarder's slot from %s to %s", lsnBefore, lsnAfter)
	}
}
