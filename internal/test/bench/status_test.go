package bench

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	messagesRequested metric = "messages requested"
	consumersCreated  metric = "consumers created"
	apiRequests       metric = "JetStream requests"
	statusTime        metric = "status, ms"
)

// BenchmarkStatus counts what status reads of a large stream that has no deleted messages.
func BenchmarkStatus(b *testing.B) {
	results := takeTurns(b, 1, withBaseline(forwarder), func(p program) figures {
		r := newFixture(b, newBacklogs(b), condition{}).newRun(p)
		r.fillStream(scaled(b, 4_000_000))

		defer r.finish()

		return r.countStatusReads()
	})

	targets := againstBaseline(target{messagesRequested, above, atMost, 0})
	enforce(b, results, append(targets, target{messagesRequested, absolute, atMost, 5}, target{consumersCreated, absolute, atMost, 0})...)
}

// fillStream leaves the stream with n messages, and the forwarder running. Only the newest have rows and receipts,
// as when retention has deleted the others. The older ones are empty, and so cheap to write.
func (r *run) fillStream(n int) {
	const (
		delivered = 100
		batchSize = 2000
	)

	for remaining := n - delivered; remaining > 0; remaining -= batchSize {
		for range min(remaining, batchSize) - 1 {
			must(r.tb, r.js.Conn().Publish("outbox.order.placed", nil))
		}

		_, err := r.js.Publish(testenv.Context(r.tb, testenv.Timeout), "outbox.order.placed", nil)
		must(r.tb, err)
	}

	r.start()
	r.db.fill(r.tb, workload{rows: delivered, rowsPerCommit: 10, payloadBytes: 300})
	r.waitStored(n)
	r.command("wait", "--timeout", stepTimeout.String()).WaitExit(0, stepTimeout)
}

// countStatusReads subscribes to the requests that the server receives. A client can read a message only by
// requesting it, or through a consumer.
func (r *run) countStatusReads() figures {
	// Within 5 seconds of an event, status reads one more message to compute the rate.
	r.waitStream(func(state jetstream.StreamState) bool { return time.Since(state.LastTime) > 5*time.Second })

	// The forwarder makes requests too.
	r.process.Signal(syscall.SIGSTOP)
	defer r.process.Signal(syscall.SIGCONT)

	conn := testenv.ConnectNATS(r.tb, r.nats.directURL)
	defer conn.Close()

	requests := make(chan *nats.Msg, 10_000)
	_, err := conn.ChanSubscribe("$JS.API.>", requests)
	must(r.tb, err)
	must(r.tb, conn.Flush())

	startedAt := time.Now()
	r.command("status").WaitExit(0, stepTimeout)
	result := figures{statusTime: 1000 * time.Since(startedAt).Seconds(), messagesRequested: 0, consumersCreated: 0}

	must(r.tb, conn.Flush())

	for range len(requests) {
		result[apiRequests]++

		switch subject := (<-requests).Subject; {
		case strings.Contains(subject, ".GET."):
			result[messagesRequested]++
		case strings.Contains(subject, ".CREATE."):
			result[consumersCreated]++
		}
	}

	// A subscription that sees nothing must not pass for "no message read".
	if result[apiRequests] == 0 {
		r.tb.Fatal("no request of status has been observed")
	}

	return result
}
