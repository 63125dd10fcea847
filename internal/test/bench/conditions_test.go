package bench

import (
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// Round-trip times to NATS.
const (
	crossZone   = 2 * time.Millisecond
	crossRegion = 20 * time.Millisecond
)

// BenchmarkConditions measures the drain rate under production conditions.
func BenchmarkConditions(b *testing.B) {
	standard := standardWorkload(b)
	medium := workload{rows: scaled(b, 30_000), rowsPerCommit: 10, payloadBytes: 10_000}
	large := workload{rows: scaled(b, 2000), rowsPerCommit: 10, payloadBytes: 200_000}
	poison := workload{rows: scaled(b, 100_000), rowsPerCommit: 10, payloadBytes: 300, defect: poisonEvent}

	bare := []program{barePlain}
	memory := target{peakMemory, absolute, atMost, 128}
	rate := func(percent float64) target { return target{drainRate, percentOf, atLeast, percent} }

	runConditions(b, (*fixture).drainBriefly, []condition{
		{
			name: "R3,TLS,2ms", workload: standard, replicas: 3, tls: true, roundTrip: crossZone,
			references: bare, targets: []target{rate(85)},
		},
		{
			name: "R1,TLS", workload: standard, tls: true,
			references: bare, targets: []target{rate(70)},
		},
		{
			name: "R1,20ms", workload: standard, roundTrip: crossRegion,
			references: bare, targets: []target{rate(60)},
		},
		{
			name: "2.12,R1,2ms", workload: standard, natsVersion: testenv.OldestNATS, roundTrip: crossZone,
			references: bare, targets: []target{rate(40)},
		},
		{
			name: "2.12,R3,2ms", workload: standard, natsVersion: testenv.OldestNATS, replicas: 3, roundTrip: crossZone,
			references: bare, targets: []target{rate(70)},
		},
		{
			name: "shared,R3,2ms", workload: standard, foreignMessages: 1, replicas: 3, roundTrip: crossZone,
			references: bare, targets: []target{rate(60)},
		},
		{
			name: "sync-always", workload: standard, syncAlways: true,
			references: bare, targets: []target{rate(250)},
		},
		{name: "R3,disk", workload: standard, replicas: 3, onDisk: true, references: bare},
		{name: "R3,disk,sync-always", workload: standard, replicas: 3, syncAlways: true, references: bare},
		{name: "10KB", workload: medium, references: bare, targets: []target{rate(70), memory}},
		{name: "200KB", workload: large, references: bare, targets: []target{rate(70), memory}},
		{name: "poison", workload: poison},
		{name: "poison,TLS,2ms", workload: poison, tls: true, roundTrip: crossZone},
	})
}

// BenchmarkCPU measures the CPU time per event, for which each run has to deliver the whole backlog.
func BenchmarkCPU(b *testing.B) {
	standard := standardWorkload(b)
	bare := []program{barePlain}

	runConditions(b, (*fixture).drain, []condition{
		{name: "R3,TLS,2ms", workload: standard, replicas: 3, tls: true, roundTrip: crossZone, references: bare},
		{name: "R1,TLS", workload: standard, tls: true, references: bare},
	})
}

// BenchmarkLatency measures the time from commit until JetStream stores the event.
func BenchmarkLatency(b *testing.B) {
	conditions := []condition{
		{name: "R1,loopback"},
		{name: "R3,TLS,2ms", replicas: 3, tls: true, roundTrip: crossZone},
		{name: "R1,20ms", roundTrip: crossRegion},
	}

	for i, c := range conditions {
		// To preserve order, only one batch is in flight, and the median event waits for half of that flight.
		// It lasts a round trip, plus the time to send and store the events that have gathered during the
		// previous one. A quarter of a round trip is allowed for that.
		flightTime := c.roundTrip + c.roundTrip/4
		allowance := flightTime/2 + 1500*time.Microsecond

		conditions[i].references = []program{barePlain}
		conditions[i].targets = []target{{latencyP50, above, atMost, 1000 * allowance.Seconds()}}
	}

	// These have no target, because they depend on the disk.
	conditions = append(conditions,
		condition{name: "R3,disk", replicas: 3, onDisk: true, references: []program{barePlain}},
		condition{name: "R3,disk,sync-always", replicas: 3, syncAlways: true, references: []program{barePlain}},
	)

	runConditions(b, (*fixture).follow, conditions)
}
