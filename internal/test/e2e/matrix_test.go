//go:build matrix

package e2e

import (
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/sink"
)

// The ordinary fault tests use the fastest mode that the server offers. These cover the others.
var slowerModes = []sink.Mode{sink.ModeAtomicBatch, sink.ModeSingle}

func TestEachModeSurvivesEveryFault(t *testing.T) {
	t.Parallel()

	for _, mode := range slowerModes {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()

			s := newSystem(t)
			s.updateStream(shortWindow)
			s.updateStream(onlyMode(mode))

			load := s.startLoad(2)
			for _, f := range faults {
				s.inject(load, f)
			}
			load.end()

			s.expectCommitOrder()
			s.expectMode(mode)
		})
	}
}

func TestEachModeSurvivesLeaderChanges(t *testing.T) {
	t.Parallel()

	for _, mode := range slowerModes {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()

			c := newNATSCluster(t, func(cfg *jetstream.StreamConfig) {
				shortWindow(cfg)
				onlyMode(mode)(cfg)
			})
			c.startStreaming()

			c.changeLeadersDuringBursts()
			c.expectCommitOrder()
			c.expectMode(mode)
		})
	}
}
