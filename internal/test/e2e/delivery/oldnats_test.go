//go:build matrix

package delivery

import (
	"fmt"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const legacyNATS = "v2.10.29"

func TestOldNATSDeliversUnreplicatedWithAWarning(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, e2e.ClusterURL(t, legacyNATS, 3, ""))
	e2e.ExpectWarning(t, o.Findings("check"), "stream-batches", "2.12 or newer")

	f := o.Start()
	f.WaitLine("allows no batches.*upgrade nats-server", testenv.Timeout)
	o.InsertTx("a", 100)
	o.ExpectAll()

	o.Run("verify").WaitExit(0, testenv.Timeout)
	o.Run("status").WaitExit(0, testenv.Timeout)
}

func TestOldNATSRejectsReplicatedStreams(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, e2e.ClusterURL(t, legacyNATS, 3, ""))
	o.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.Replicas = 3 })

	for _, args := range [][]string{{"start", "--http", "off"}, {"setup"}, {"check"}, {"status"}} {
		p := o.Run(args...)
		p.WaitLine("3 replicas can lose events", testenv.Timeout)
		p.WaitExit(3, testenv.Timeout)
	}

	o.Stream += "NEW"
	e2e.ExpectError(t, o.Run("setup", "--replicas", "3", "--dry-run"), e2e.ExitOperator, "3 replicas", "upgrade nats-server")
}

func TestOldNATSLeafDoesNotLimitItsHub(t *testing.T) {
	t.Parallel()

	port, err := devstack.FreePort(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	address := devstack.Address(port)
	hub := testenv.NATS(t, fmt.Sprintf(`leafnodes { listen: %q }`, address), `default_js_domain { "$G": "" }`)
	leaf := testenv.NATSVersion(t, legacyNATS, "jetstream: disabled", `default_js_domain { "$G": "" }`,
		fmt.Sprintf(`leafnodes { remotes: [{ url: "nats://%s" }] }`, address))

	js := testenv.JetStream(t, leaf.URL())
	testenv.Eventually(t, testenv.Timeout, func() error {
		_, err := js.AccountInfo(t.Context())
		return err
	})

	o := e2e.NewOutbox(t, leaf.URL())
	if cfg := o.StreamConfig(testenv.JetStream(t, hub.URL())); !cfg.AllowAtomicPublish {
		t.Errorf("setup created %+v", cfg)
	}
	if finding, found := o.Findings("setup")["stream-batches"]; found {
		t.Errorf("setup found %v", finding)
	}
}
