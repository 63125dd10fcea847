//go:build matrix

package delivery

import (
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// The ordinary fault tests use the fastest mode that the server offers. These cover the others.
var slowerModes = []sink.Mode{sink.ModeAtomicBatch, sink.ModeSingle}

func TestEachModeSurvivesEveryFault(t *testing.T) {
	t.Parallel()

	for _, mode := range slowerModes {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()

			s := e2e.NewSystem(t)
			s.UpdateStream(e2e.ShortWindow)
			s.UpdateStream(e2e.OnlyMode(mode))

			load := s.StartLoad(2)
			for _, f := range e2e.Faults {
				s.Inject(load, f)
			}
			load.End()

			s.ExpectCommitOrder()
			s.ExpectMode(mode)
		})
	}
}

func TestEachModeSurvivesLeaderChanges(t *testing.T) {
	t.Parallel()

	for _, mode := range slowerModes {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()

			c := e2e.NewNATSCluster(t, func(cfg *jetstream.StreamConfig) {
				e2e.ShortWindow(cfg)
				e2e.OnlyMode(mode)(cfg)
			})
			c.StartStreaming()

			c.ChangeLeadersDuringBursts()
			c.ExpectCommitOrder()
			c.ExpectMode(mode)
		})
	}
}
