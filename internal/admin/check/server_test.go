package check

import (
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

func TestClockSkewIsReportedInBothDirections(t *testing.T) {
	for skew, want := range map[time.Duration]bool{
		0:          false,
		time.Hour:  true,
		-time.Hour: true,
	} {
		var findings report
		findings.checkClock(fault.CodeServerClock, "PostgreSQL", skew)

		if got := findings.Has(fault.CodeServerClock); got != want {
			t.Errorf("skew of %s: reported = %t, want %t", skew, got, want)
		}
	}
}
