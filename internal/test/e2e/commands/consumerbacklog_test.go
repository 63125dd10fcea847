package commands

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

type consumerBacklog struct {
	Name    string
	Backlog int
}

func consumerBacklogs(o *e2e.Outbox) []consumerBacklog {
	o.TB.Helper()

	return e2e.DocumentOf[struct{ Consumers []consumerBacklog }](o, e2e.ExitOK, "status").Consumers
}

// addConsumerAt creates a consumer that starts at a sequence. It is ephemeral if the name is empty.
func addConsumerAt(o *e2e.Outbox, durable string, sequence int) {
	o.TB.Helper()

	_, err := o.OpenStream().CreateConsumer(o.TB.Context(), jetstream.ConsumerConfig{
		Durable:           durable,
		DeliverPolicy:     jetstream.DeliverByStartSequencePolicy,
		OptStartSeq:       uint64(sequence),
		InactiveThreshold: 4 * testenv.Timeout,
	})
	if err != nil {
		o.TB.Fatal(err)
	}
}

func TestStatusShowsTheTenLargestConsumerBacklogs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.Insert("a", 12)
	ids := o.Rows()
	o.WaitConfirmed()

	var want []consumerBacklog
	for i := range ids {
		backlog := len(ids) - i
		name := fmt.Sprint("billing-", backlog)

		addConsumerAt(o, name, i+1)
		want = append(want, consumerBacklog{Name: name, Backlog: backlog})
	}

	addConsumerAt(o, "", 1)
	o.ExpectFetched("billing-12", ids[:5])
	o.WaitVerdict("delivering", e2e.ExitOK)

	if got := consumerBacklogs(o); !slices.Equal(got, want[:10]) {
		t.Errorf("got %v, want %v", got, want[:10])
	}

	o.ExpectOutput("billing-12: backlog of 12 messages", "status")
	f.ExpectPage("delivering", http.StatusOK, "Delivering", "billing-12", "12 messages")
}

func TestListingConsumersIsAnOptionalPermission(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t, e2e.NATSUsers(`{user: fwd, password: fwd, permissions: {publish: {deny: "$JS.API.CONSUMER.LIST.>"}}}`))
	o := e2e.NewOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"))
	o.ForwarderNATSURL = testenv.WithUser(t, server.URL(), "fwd", "fwd")
	f := o.StartStreaming()
	o.WaitVerdict("delivering", e2e.ExitOK)
	addConsumerAt(o, "billing", 1)

	watch := o.Run("status", "--watch", "--json")
	for range 3 {
		watch.WaitLine(`"code":"delivering".*"consumers":null`, testenv.Timeout)
	}

	if got := strings.Count(server.Stderr(), "Publish Violation"); got != 1 {
		t.Errorf("nats-server has logged %d violations, want 1", got)
	}

	f.ExpectPage("delivering", http.StatusOK, "Delivering")

	for _, p := range []*testenv.Program{watch, f.Program} {
		e2e.ExpectNoOutput(t, p, regexp.MustCompile(`(?i)permission`))
	}
}
