package e2e

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

type consumerBacklog struct {
	Name    string
	Backlog int
}

func (o *outbox) consumerBacklogs() []consumerBacklog {
	o.tb.Helper()

	return documentOf[struct{ Consumers []consumerBacklog }](o, exitOK, "status").Consumers
}

// addConsumerAt creates a consumer that starts at a sequence. It is ephemeral if the name is empty.
func (o *outbox) addConsumerAt(durable string, sequence int) {
	o.tb.Helper()

	_, err := o.openStream().CreateConsumer(o.tb.Context(), jetstream.ConsumerConfig{
		Durable:           durable,
		DeliverPolicy:     jetstream.DeliverByStartSequencePolicy,
		OptStartSeq:       uint64(sequence),
		InactiveThreshold: 4 * testenv.Timeout,
	})
	if err != nil {
		o.tb.Fatal(err)
	}
}

func TestStatusShowsTheTenLargestConsumerBacklogs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insert("a", 12)
	ids := o.rows()
	o.waitConfirmed()

	var want []consumerBacklog
	for i := range ids {
		backlog := len(ids) - i
		name := fmt.Sprint("billing-", backlog)

		o.addConsumerAt(name, i+1)
		want = append(want, consumerBacklog{Name: name, Backlog: backlog})
	}

	o.addConsumerAt("", 1)
	o.expectFetched("billing-12", ids[:5])
	o.waitVerdict("delivering", exitOK)

	if got := o.consumerBacklogs(); !slices.Equal(got, want[:10]) {
		t.Errorf("got %v, want %v", got, want[:10])
	}

	o.expectOutput("billing-12: backlog of 12 messages", "status")
	f.expectPage("delivering", http.StatusOK, "Delivering", "billing-12", "12 messages")
}

func TestListingConsumersIsAnOptionalPermission(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t, natsUsers(`{user: fwd, password: fwd, permissions: {publish: {deny: "$JS.API.CONSUMER.LIST.>"}}}`))
	o := newOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"))
	o.forwarderNATSURL = testenv.WithUser(t, server.URL(), "fwd", "fwd")
	f := o.startStreaming()
	o.waitVerdict("delivering", exitOK)
	o.addConsumerAt("billing", 1)

	watch := o.run("status", "--watch", "--json")
	for range 3 {
		watch.WaitLine(`"code":"delivering".*"consumers":null`, testenv.Timeout)
	}

	if got := strings.Count(server.Stderr(), "Publish Violation"); got != 1 {
		t.Errorf("nats-server has logged %d violations, want 1", got)
	}

	f.expectPage("delivering", http.StatusOK, "Delivering")

	for _, p := range []*testenv.Program{watch, f.Program} {
		expectNoOutput(t, p, regexp.MustCompile(`(?i)permission`))
	}
}
