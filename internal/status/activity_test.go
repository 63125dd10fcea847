package status

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder/reporting"
)

func TestStandbyPlotsZeroOnlyDuringAnOutage(t *testing.T) {
	const streamRate = 25.0

	for code, want := range map[string]float64{codeDelivering: streamRate, codeUnknown: streamRate, "stalled": 0} {
		d := Document{Process: &Process{}, Delivering: code == codeDelivering}
		d.Verdict.Code = code
		d.EventsPerSecond = new(streamRate)

		if got := *sampleRate(d, reporting.Counters{}, reporting.Counters{}); got != want {
			t.Errorf("%s: the rate is %v, want %v", code, got, want)
		}
	}
}
