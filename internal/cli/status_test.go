package cli_test

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestStatusReportsAnIncidentUntilAccepted(t *testing.T) {
	t.Parallel()

	env := newEnvironment(t)
	env["OUTBOX_CDC_SOURCE"] = "shop"
	env.run(t, 0, "setup")
	env.exec(t, "INSERT INTO outbox_cdc.outbox_receipt (source, kind, state, event_ids) VALUES ('shop', 'incident', 'lost', '{first, second}')")

	stdout, _ := env.run(t, 3, "status")
	expectContains(t, stdout, "first, second")

	stdout, _ = env.run(t, 3, "status", "--json")

	var document status.Document
	must(t, json.Unmarshal([]byte(stdout), &document))

	if document.Verdict.Code != "incident" || document.Incidents.Events(ledger.Lost) != 2 {
		t.Fatalf("want the verdict incident and 2 lost events: %s", stdout)
	}
	if got := document.Incidents[0].EventIDs; !slices.Equal(got, []string{"first", "second"}) {
		t.Errorf("the incident names %v", got)
	}

	env.run(t, 0, "accept", document.Incidents[0].ID)

	// No forwarder is running.
	stdout, _ = env.run(t, 1, "status", "--json")
	expectContains(t, stdout, `"incidents": []`)
}

func TestStatusDescribesDamageOnce(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")
	env.reportGap(t)

	if stdout, _ := env.run(t, 3, "status"); strings.Count(stdout, "1 event missing") != 1 {
		t.Errorf("want one description of the missing event:\n%s", stdout)
	}

	testenv.DeleteStream(t, testenv.JetStream(t, env["NATS_URL"]), env.stream())

	stdout, _ := env.run(t, 3, "status")
	expectContains(t, stdout, "every consumer receives them again")
}
