package delivery

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func newHostedOutbox(t *testing.T, maxBytes string) *e2e.Outbox {
	t.Helper()
	return e2e.NewOutbox(t, testenv.NATS(t, e2e.HostedAccount).URL(), e2e.WithMaxBytes(maxBytes))
}

// addFilteredConsumers creates durable consumers that are never read.
func addFilteredConsumers(o *e2e.Outbox, names ...string) {
	o.TB.Helper()
	js := testenv.JetStream(o.TB, o.NATSURL)
	defer js.Conn().Close()

	for _, name := range names {
		cfg := jetstream.ConsumerConfig{Durable: name, FilterSubject: o.Stream + ".order.>"}
		if _, err := js.CreateConsumer(o.TB.Context(), o.Stream, cfg); err != nil {
			o.TB.Fatal(err)
		}
	}
}

func TestHostedAccountCanRunADrill(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newHostedOutbox(t, "10MB")
	o.Run("drill", "--duration", "1s").WaitExit(0, 6*testenv.Timeout)
}

func TestHostedAccountReportsAFullyReservedQuota(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newHostedOutbox(t, "100MiB")

	e2e.ExpectWarning(t, o.Findings("check"), "stream-quota", "--max-bytes 94371840")
	e2e.ExpectError(t, o.Run("drill"), e2e.ExitOperator, "allows 0 bytes", "nats account info")
}

func TestHostedAccountWarnsAboutFilteredConsumers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newHostedOutbox(t, "100KB")
	addFilteredConsumers(o, "billing")

	f := o.StartStreaming()
	o.InsertTx("a", 1000)
	o.WaitConfirmed()
	f.Stop()

	findings := o.Findings("check")
	e2e.ExpectWarning(t, findings, "stream-limit", "--max-bytes BYTES")
	e2e.ExpectWarning(t, findings, "stream-maybe-dropped", "--max-bytes BYTES")
}

func TestHostedAccountRecoversWithoutASpareConsumer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newHostedOutbox(t, "10MB")
	addFilteredConsumers(o, "billing", "shipping")

	f := o.StartStreaming()
	o.InsertTx("before", 100)
	o.WaitConfirmed()
	f.Stop()

	testenv.Eventually(t, testenv.Timeout, func() error {
		_, err := testenv.TryQuery(t.Context(), o.DatabaseURL, "SELECT pg_drop_replication_slot($1)::text", o.Slot)
		return err
	})
	o.InsertTx("skipped", 100)
	o.Run("recover", "--yes").WaitExit(0, testenv.Timeout)

	o.StartStreaming()
	o.WaitStored(200)
	o.Run("verify").WaitExit(0, testenv.Timeout)
}

func TestHostedAccountNamesItsConnectionLimit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.ForwarderNATSURL = testenv.NATS(t, e2e.HostedAccount).URL()
	for range 5 {
		testenv.ConnectNATS(t, o.ForwarderNATSURL)
	}

	e2e.ExpectError(t, o.Run("setup"), e2e.ExitFailed, "connections exceeded", "max_connections")
	o.Run("status").WaitLine("connections exceeded", testenv.Timeout)
	o.Start().WaitLine("connections exceeded", testenv.Timeout)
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

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.ForwarderNATSURL = server.URL()
	o.Flags = []string{"--nats-ca", pem}

	e2e.ExpectError(t, o.Run("setup"), e2e.ExitFailed, "handshake", "tls_first")
	o.Run("setup", "--nats-context", write([]byte(`{"tls_first": true}`))).WaitExit(0, testenv.Timeout)
}
