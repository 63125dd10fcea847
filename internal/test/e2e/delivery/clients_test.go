package delivery

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	cenats "github.com/cloudevents/sdk-go/protocol/nats_jetstream/v2"
	"github.com/cloudevents/sdk-go/v2/binding"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestCloudEventsSDKReadsTheMessage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--format", "cloudevents", "--source", "shop"))
	o.Exec(strings.Replace(e2e.Golden, `"tenant": "blue"`, `"tracestate": "vendor=1"`, 1))
	o.StartStreaming()
	o.WaitStored(1)

	m := o.Published()[0]

	event, err := binding.ToEvent(t.Context(), cenats.NewMessage(&nats.Msg{Subject: m.Subject, Header: m.Header, Data: m.Data}))
	if err != nil {
		t.Fatal(err)
	}
	if err := event.Validate(); err != nil {
		t.Error(err)
	}

	extensions := event.Extensions()
	got := fmt.Sprintln(event.ID(), event.Source(), event.Type(), event.Time().UTC(), event.DataContentType(),
		extensions["traceparent"], extensions["tracestate"])
	want := fmt.Sprintln(e2e.GoldenID, "shop", "placed", "2026-03-01 10:34:56.7 +0000 UTC", "application/json", e2e.GoldenTrace, "vendor=1")

	if got != want {
		t.Errorf("the SDK read %swant %s", got, want)
	}

	var data struct{ Name string }
	if err := event.DataAs(&data); err != nil || data.Name != "Ångström <&>" {
		t.Errorf("data %+v: %v", data, err)
	}
}

// documentedHeaders returns the names in the first column of the table of headers.
func documentedHeaders(t *testing.T) map[string]bool {
	t.Helper()

	page, err := os.ReadFile(filepath.Join(testenv.ModuleRoot(t), "docs", "reference", "messages.md"))
	if err != nil {
		t.Fatal(err)
	}

	_, section, _ := strings.Cut(string(page), "\n## Headers and body\n")
	_, table, _ := strings.Cut(section, "\n| Header |")
	table, _, _ = strings.Cut(table, "\n\n")

	names := map[string]bool{}
	for _, row := range strings.Split(table, "\n")[1:] {
		for _, name := range regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(strings.Split(row, "|")[1], -1) {
			names[name[1]] = true
		}
	}

	return names
}

func TestDocumentedHeadersAreTheStoredOnes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	stored := map[string]bool{}

	// The headers of the publisher depend on what the stream allows.
	for _, mode := range []sink.Mode{sink.ModeFastBatch, sink.ModeAtomicBatch, sink.ModeSingle} {
		o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--format", "cloudevents"))
		o.UpdateStream(e2e.OnlyMode(mode))
		o.Exec(strings.Replace(e2e.Golden, `"tenant": "blue"`, `"tracestate": "vendor=1"`, 1),
			"ALTER TABLE outbox ALTER payload DROP NOT NULL",
			"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'placed', NULL)")
		o.InsertTx("a", 100)

		o.StartStreaming()
		o.WaitStored(102)
		o.Run("replay", "--event-id", e2e.GoldenID).WaitExit(0, testenv.Timeout)
		o.WaitStored(103)

		for _, m := range o.Stored() {
			for name := range m.Header {
				stored[name] = true
			}
		}
	}

	// Some headers appear only without a UUID.
	serial := e2e.NewOutbox(t, testenv.SharedNATS(t),
		e2e.WithTable("CREATE TABLE outbox (event_id bigserial PRIMARY KEY, aggregate_type text, event_type text, payload jsonb)"))
	serial.Exec("INSERT INTO outbox (aggregate_type, event_type, payload) VALUES ('order', 'placed', '{}')")
	serial.StartStreaming()
	serial.WaitStored(1)

	for name := range serial.Stored()[0].Header {
		stored[name] = true
	}

	// This one is the row's own.
	delete(stored, "tracestate")

	got, want := slices.Sorted(maps.Keys(stored)), slices.Sorted(maps.Keys(documentedHeaders(t)))
	if !slices.Equal(got, want) {
		t.Errorf("stored headers:\n%v\ndocumented headers:\n%v", got, want)
	}
}

func TestCheckWarnsAboutRepublishingIntoAStream(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())
	o.UpdateStream(func(cfg *jetstream.StreamConfig) {
		cfg.RePublish = &jetstream.RePublish{Source: o.Stream + ".>", Destination: "audit.>"}
	})

	warns := func() bool {
		check := o.Run("check", "--json")
		check.WaitExit(0, testenv.Timeout)

		return strings.Contains(check.Stdout(), `"stream-republish"`)
	}

	if warns() {
		t.Error("check warns about republishing to plain subscribers")
	}

	audit := jetstream.StreamConfig{Name: "AUDIT", Subjects: []string{"audit.>"}}
	if _, err := testenv.JetStream(t, server.URL()).CreateStream(t.Context(), audit); err != nil {
		t.Fatal(err)
	}

	if !warns() {
		t.Error("check does not warn about a stream that captures the copies")
	}
}
