package e2e

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestTailPrintsEventsAsTheyCommit(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	before := o.value("SELECT confirmed_flush_lsn::text FROM pg_replication_slots WHERE slot_name = $1", o.slot)
	tail := o.run("tail", "--limit", "2")
	tail.WaitLine("waiting for events", testenv.Deadline)
	id := o.insertEvent("a", `{"n": 1}`)
	o.insertEvent("a", `{"n": 2}`)
	tail.WaitExit(0, testenv.Deadline)
	var first struct {
		Subject string            `json:"subject"`
		Headers map[string]string `json:"headers"`
		Body    struct {
			Payload struct{ N int } `json:"payload"`
		} `json:"body"`
	}
	if err := json.Unmarshal([]byte(strings.Split(tail.Stdout(), "\n")[0]), &first); err != nil {
		t.Fatal(err)
	}
	if first.Subject != o.stream+".order.placed" || first.Headers["Nats-Msg-Id"] != id || first.Body.Payload.N != 1 {
		t.Errorf("%+v", first)
	}
	o.expectValue(before, "SELECT confirmed_flush_lsn::text FROM pg_replication_slots WHERE slot_name = '"+o.slot+"'")
}
