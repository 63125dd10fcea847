package e2e

import (
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSetupEnablesWhatTheServerOffers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	js := testenv.JetStream(t, o.natsURL)
	version := js.Conn().ConnectedServerVersion()
	hasFastBatches := !strings.HasPrefix(version, "2.12.")

	if cfg := o.streamConfig(js); !cfg.AllowAtomicPublish || cfg.AllowBatchPublish != hasFastBatches {
		t.Errorf("version %q: setup created %+v", version, cfg)
	}
	if findings := o.findings("check"); findings["stream-ok"].Level != rules.LevelOK {
		t.Errorf("version %q: check found %v", version, findings)
	}

	f := o.startStreaming()
	f.stop()
	if strings.Contains(f.Stderr(), "allows no batches") {
		t.Errorf("version %q: start warned:\n%s", version, f.Stderr())
	}

	o.updateStream(func(cfg *jetstream.StreamConfig) {
		cfg.AllowAtomicPublish = false
		cfg.AllowBatchPublish = false
	})

	flags := " --allow-batch"
	if hasFastBatches {
		flags = " --allow-fast" + flags
	}
	expectWarning(t, o.findings("setup"), "stream-batches", o.stream+flags)
}

func TestSetupReplicatesWhereTheAccountAllows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newOutbox(t, clusterURL(t, "", 3, hostedAccount), withMaxBytes("10MB"))
	if replicas := o.streamConfig(testenv.JetStream(t, o.natsURL)).Replicas; replicas != 3 {
		t.Errorf("setup created %d replicas, want 3", replicas)
	}

	// The rest of the quota has room for one replica of this size, but not for three.
	o = o.plannedSibling(inTable("large"))
	if o.run("setup", "--max-bytes", "50MB", "--replicas", "3").Wait(testenv.Timeout) == 0 {
		t.Error("setup ignored --replicas")
	}
	expectWarning(t, o.findings("setup", "--max-bytes", "50MB"), "stream-replicas", "--replicas 3")
}

func TestSmallClusterGetsOneReplicaAndWarning(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := newOutbox(t, clusterURL(t, "", 2, ""))
	expectWarning(t, o.findings("check"), "stream-replicas", "--replicas 3")
}

func TestCheckWarnsOnlyAboutUnreplicatedWorkQueues(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const code = "stream-power-failure"

	o := newOutbox(t, clusterURL(t, "", 3, ""))
	o.recreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy })
	if finding, found := o.findings("check")[code]; found {
		t.Errorf("check warns about a replicated stream: %v", finding)
	}

	o.recreateStream(func(cfg *jetstream.StreamConfig) { cfg.Replicas = 1 })
	expectWarning(t, o.findings("check"), code, "--replicas 3 # or set sync_interval: always in nats-server")
}
