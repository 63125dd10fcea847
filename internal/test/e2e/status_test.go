package e2e

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitStatus waits until status gives a verdict, and checks exit code and state.
func (o *outbox) waitStatus(verdict string, exitCode int, state string) (d status.Document) {
	o.tb.Helper()
	testenv.Eventually(o.tb, testenv.Deadline, func() error {
		p := o.run("status", "--json")
		got := p.Wait(testenv.Deadline)
		d = status.Document{}
		if json.Unmarshal([]byte(p.Stdout()), &d) != nil || d.Verdict.Code != verdict || got != exitCode || d.State != state {
			return fmt.Errorf("status ended with %d, want %d, %s and %s: %s", got, exitCode, verdict, state, p.Stdout())
		}
		return nil
	})
	return d
}

func TestStatusIsAProbe(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.waitStatus("no-forwarder", 0, "stopped")
	const insert = `INSERT INTO outbox (aggregate_type, aggregate_id, event_type, occurred_at)
		SELECT 'a', '1', 'x', '1970-01-01' FROM generate_series(1, 3)`
	began := time.Now()
	o.exec("CREATE TABLE other (id int)", "ALTER PUBLICATION "+o.slot+" ADD TABLE other", "INSERT INTO other VALUES (1)",
		"ALTER TABLE outbox ALTER id RESTART 1000", insert, "BEGIN; "+insert+"; ROLLBACK")
	if d := o.waitStatus("no-forwarder", 1, "stopped"); *d.WaitingEvents != 3 || *d.OldestSeconds > time.Since(began).Seconds() {
		t.Errorf("%d events wait for %.0f s, want 3 since their commit", *d.WaitingEvents, *d.OldestSeconds)
	}

	o.updateStream(full(3))
	o.startStreaming()
	o.startStandby()
	o.waitConfirmed()
	if d := o.waitStatus("delivering", 0, "streaming"); len(d.Standbys) != 1 || d.Standbys[0] != *d.Leader || d.LastEvent.Sequence != 3 {
		t.Errorf("want leader and standby on this host: %+v", d)
	}
	postgres, nats := o.behindProxies()
	nats.Cut()
	o.waitStatus("nats-unreachable", 0, "stopped") // nothing waits
	postgres.Cut()
	if d := o.waitStatus("postgres-unreachable", 1, "stopped"); d.WaitingEvents != nil {
		t.Error("without PostgreSQL nobody knows what waits")
	}
	o.direct()
	o.exec("ALTER TABLE outbox ALTER id RESTART 1", insert)
	o.waitStatus("stalled", 1, "stopped")
	o.dropSlot()
	o.waitStatus("slot-missing", 3, "slot-missing")
	o.exec("DROP TABLE outbox")
	o.waitStatus("table-missing", 3, "not-set-up")
}

func TestStatusWatchFollowsABacklogToItsEnd(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.insertTx("a", 2000)
	watch := o.run("status", "--watch")
	watch.WaitLine(`^Not delivering\. .* 2,000 events are waiting\.$`, testenv.Deadline)
	slow := o.startStreaming("--rate", "20")
	watch.WaitLine(`^Catching up: [\d,]+ events are waiting, done in about \d+`, testenv.Deadline)
	slow.Kill()
	if effect := fmt.Sprint(o.start().waitState("streaming")["effect"]); !strings.Contains(effect, "events were already stored") {
		t.Errorf("the log says %q", effect)
	}
	watch.WaitLine(`^Delivering.* Nothing is waiting\.$`, testenv.Deadline)
	watch.Signal(syscall.SIGINT)
	watch.WaitExit(0, testenv.Deadline)
}

func TestPublishedEventJoinsTheProducersTrace(t *testing.T) {
	t.Parallel()
	requests := make(chan []byte, 10)
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		requests <- body
	}))
	defer collector.Close()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.env = []string{"OTEL_EXPORTER_OTLP_ENDPOINT=" + collector.URL}
	const traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
	o.exec("SELECT outbox_append('order', '1', 'placed', traceparent => '" + traceparent + "')")
	f := o.startStreaming()
	o.expectAll()
	f.stop()
	var traces tracepb.TracesData
	if len(requests) != 1 || proto.Unmarshal(<-requests, &traces) != nil {
		t.Fatal("the collector did not get one request with spans")
	}
	span := traces.ResourceSpans[0].ScopeSpans[0].Spans[0]
	parent, header := fmt.Sprintf("00-%x-%x-01", span.TraceId, span.ParentSpanId), o.stored()[0].Header.Get("traceparent")
	if parent != traceparent || header != traceparent {
		t.Errorf("the span's parent is %s and consumers get %s, want %s", parent, header, traceparent)
	}
}

func TestStatusNamesTheTableOfTheLeader(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), func(o *outbox) { o.table = "public.events" })
	o.startStreaming()

	o.table = "public.outbox"
	expectRefusal(t, o.run("status"), 3, "public.events", "status --table 'public.events'")
}

func TestStatusWarnsOfInterestStreamWithoutConsumer(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.remakeStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.InterestPolicy })
	o.startStreaming()

	o.waitStatus("no-consumer", 0, "streaming")
}

func TestLongCommandsLogTheirProgress(t *testing.T) {
	t.Parallel()

	for _, command := range [][]string{{"verify"}, {"recover"}, {"prune", "--retention", "1h"}} {
		t.Run(command[0], func(t *testing.T) {
			t.Parallel()

			// The slot cannot advance while the stream is full, so each command has to wait for it.
			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(full(1))
			o.startStreaming()
			o.insert("a", 2)

			o.run(command...).WaitLine(`"msg":"progress","step":"waiting for the slot"`, testenv.Deadline)
		})
	}
}
