package delivery

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestNoFaultLosesDuplicatesOrReordersEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSystem(t)
	s.UpdateStream(e2e.ShortWindow)

	l := s.StartLoad(3)
	for _, f := range e2e.Faults {
		s.Inject(l, f)
	}

	random := testenv.Random(t)
	for range 2 * testenv.SoakFactor(t) {
		forwarderFault := e2e.ForwarderFaults[random.IntN(len(e2e.ForwarderFaults))]
		serverFault := e2e.ServerFaults[random.IntN(len(e2e.ServerFaults))]
		s.Inject(l, forwarderFault, serverFault)
	}

	l.End()
	s.ExpectCommitOrder()
}

// This covers the other publishing modes, and a shared stream, where only deduplication by message
// ID rejects late duplicates.
func TestOtherStreamConfigurationsSurviveFaults(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, arrange := range map[string]func(*e2e.System){
		"atomic batches": func(s *e2e.System) {
			s.UpdateStream(e2e.ShortWindow)
			s.UpdateStream(e2e.OnlyMode(sink.ModeAtomicBatch))
		},
		"single messages": func(s *e2e.System) {
			s.UpdateStream(e2e.ShortWindow)
			s.UpdateStream(e2e.OnlyMode(sink.ModeSingle))
		},
		"shared": func(s *e2e.System) { s.StartForeignWriter() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			s := e2e.NewSystem(t)
			arrange(s)

			l := s.StartLoad(1)
			for _, f := range e2e.Faults {
				switch f.Name {
				case "kill -9", "lost acknowledgements", "killed nats-server":
					s.Inject(l, f)
				}
			}

			l.End()
			s.ExpectCommitOrder()
		})
	}
}
