package commands

import (
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSetupEnablesWhatTheServerOffers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	js := testenv.JetStream(t, o.NATSURL)
	version := js.Conn().ConnectedServerVersion()
	hasFastBatches := !strings.HasPrefix(version, "2.12.")

	if cfg := o.StreamConfig(js); !cfg.AllowAtomicPublish || cfg.AllowBatchPublish != hasFastBatches {
		t.Errorf("version %q: setup created %+v", version, cfg)
	}
	if findings := o.Findings("check"); findings["stream-ok"].Level != rules.LevelOK {
		t.Errorf("version %q: check found %v", version, findings)
	}

	f := o.StartStreaming()
	f.Stop()
	if strings.Contains(f.Stderr(), "allows no batches") {
		t.Errorf("version %q: start warned:\n%s", version, f.Stderr())
	}

	o.UpdateStream(func(cfg *jetstream.StreamConfig) {
		cfg.AllowAtomicPublish = false
		cfg.AllowBatchPublish = false
	})

	flags := " --allow-batch"
	if hasFastBatches {
		flags = " --allow-fast" + flags
	}
	e2e.ExpectWarning(t, o.Findings("setup"), "stream-batches", o.Stream+flags)
}

func TestSetupReplicatesWhereTheAccountAllows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := e2e.NewOutbox(t, e2e.ClusterURL(t, "", 3, e2e.HostedAccount), e2e.WithMaxBytes("10MB"))
	if replicas := o.StreamConfig(testenv.JetStream(t, o.NATSURL)).Replicas; replicas != 3 {
		t.Errorf("setup created %d replicas, want 3", replicas)
	}

	// The rest of the quota has room for one replica of this size, but not for three.
	o = o.PlannedSibling(e2e.InTable("large"))
	if o.Run("setup", "--max-bytes", "50MB", "--replicas", "3").Wait(testenv.Timeout) == 0 {
		t.Error("setup ignored --replicas")
	}
	e2e.ExpectWarning(t, o.Findings("setup", "--max-bytes", "50MB"), "stream-replicas", "--replicas 3")
}

func TestSmallClusterGetsOneReplicaAndWarning(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := e2e.NewOutbox(t, e2e.ClusterURL(t, "", 2, ""))
	e2e.ExpectWarning(t, o.Findings("check"), "stream-replicas", "--replicas 3")
}

func TestCheckWarnsOnlyAboutUnreplicatedWorkQueues(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const code = "stream-power-failure"

	o := e2e.NewOutbox(t, e2e.ClusterURL(t, "", 3, ""))
	o.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy })
	if finding, found := o.Findings("check")[code]; found {
		t.Errorf("check warns about a replicated stream: %v", finding)
	}

	o.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.Replicas = 1 })
	e2e.ExpectWarning(t, o.Findings("check"), code, "--replicas 3 # or set sync_interval: always in nats-server")
}
