package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestNoFaultLosesDuplicatesOrReordersEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSystem(t)
	s.updateStream(shortWindow)

	l := s.startLoad(3)
	for _, f := range faults {
		s.inject(l, f)
	}

	random := testenv.Random(t)
	for range 2 * testenv.SoakFactor(t) {
		forwarderFault := forwarderFaults[random.IntN(len(forwarderFaults))]
		serverFault := serverFaults[random.IntN(len(serverFaults))]
		s.inject(l, forwarderFault, serverFault)
	}

	l.end()
	s.expectCommitOrder()
}

// This covers the other publishing modes, and a shared stream, where only deduplication by message
// ID rejects late duplicates.
func TestOtherStreamConfigurationsSurviveFaults(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, arrange := range map[string]func(*system){
		"atomic batches": func(s *system) {
			s.updateStream(shortWindow)
			s.updateStream(onlyMode(sink.ModeAtomicBatch))
		},
		"single messages": func(s *system) {
			s.updateStream(shortWindow)
			s.updateStream(onlyMode(sink.ModeSingle))
		},
		"shared": func(s *system) { s.startForeignWriter() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			s := newSystem(t)
			arrange(s)

			l := s.startLoad(1)
			for _, f := range faults {
				switch f.name {
				case "kill -9", "lost acknowledgements", "killed nats-server":
					s.inject(l, f)
				}
			}

			l.end()
			s.expectCommitOrder()
		})
	}
}
