package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func newHostedOutbox(t *testing.T, maxBytes string) *outbox {
	t.Helper()
	return newOutbox(t, testenv.NATS(t, hostedAccount).URL(), withMaxBytes(maxBytes))
}

// addFilteredConsumers creates durable consumers that are never read.
func (o *outbox) addFilteredConsumers(names ...string) {
	o.tb.Helper()
	js := testenv.JetStream(o.tb, o.natsURL)
	defer js.Conn().Close()

	for _, name := range names {
		cfg := jetstream.ConsumerConfig{Durable: name, FilterSubject: o.stream + ".order.>"}
		if _, err := js.CreateConsumer(o.tb.Context(), o.stream, cfg); err != nil {
			o.tb.Fatal(err)
		}
	}
}

func TestHostedAccountCanRunADrill(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newHostedOutbox(t, "10MB")
	o.run("drill", "--duration", "1s").WaitExit(0, 6*testenv.Timeout)
}

func TestHostedAccountReportsAFullyReservedQuota(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newHostedOutbox(t, "100MiB")

	expectWarning(t, o.findings("check"), "stream-quota", "--max-bytes 94371840")
	expectError(t, o.run("drill"), exitOperator, "allows 0 bytes", "nats account info")
}

func TestHostedAccountWarnsAboutFilteredConsumers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newHostedOutbox(t, "100KB")
	o.addFilteredConsumers("billing")

	f := o.startStreaming()
	o.insertTx("a", 1000)
	o.waitConfirmed()
	f.stop()

	findings := o.findings("check")
	expectWarning(t, findings, "stream-limit", "--max-bytes BYTES")
	expectWarning(t, findings, "stream-maybe-dropped", "--max-bytes BYTES")
}

func TestHostedAccountRecoversWithoutASpareConsumer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newHostedOutbox(t, "10MB")
	o.addFilteredConsumers("billing", "shipping")

	f := o.startStreaming()
	o.insertTx("before", 100)
	o.waitConfirmed()
	f.stop()

	testenv.Eventually(t, testenv.Timeout, func() error {
		_, err := testenv.TryQuery(t.Context(), o.databaseURL, "SELECT pg_drop_replication_slot($1)::text", o.slot)
		return err
	})
	o.insertTx("skipped", 100)
	o.run("recover", "--yes").WaitExit(0, testenv.Timeout)

	o.startStreaming()
	o.waitStored(200)
	o.run("verify").WaitExit(0, testenv.Timeout)
}

func TestHostedAccountNamesItsConnectionLimit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.forwarderNATSURL = testenv.NATS(t, hostedAccount).URL()
	for range 5 {
		testenv.ConnectNATS(t, o.forwarderNATSURL)
	}

	expectError(t, o.run("setup"), exitFailed, "connections exceeded", "max_connections")
	o.run("status").WaitLine("connections exceeded", testenv.Timeout)
	o.start().WaitLine("connections exceeded", testenv.Timeout)
}

func TestHintForTLSFirstServerWorks(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	write := func(content []byte) string {
		path := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(path, content, 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}

	pem := write(slices.Concat(testenv.Certificate(t)))
	server := testenv.NATS(t, fmt.Sprintf("tls { cert_file: %q, key_file: %q, handshake_first: true }", pem, pem))

	o := newOutbox(t, testenv.SharedNATS(t))
	o.forwarderNATSURL = server.URL()
	o.flags = []string{"--nats-ca", pem}

	expectError(t, o.run("setup"), exitFailed, "handshake", "tls_first")
	o.run("setup", "--nats-context", write([]byte(`{"tls_first": true}`))).WaitExit(0, testenv.Timeout)
}
