package cli

import (
	"testing"
	"time"
)

func TestDurationsAcceptDays(t *testing.T) {
	// Zero stands for an invalid duration.
	for text, hours := range map[string]int{"7d": 168, "1d12h": 36, "0.5d": 12, "2h": 2, "d": 0, "0d": 0, "-1d": 0, "1d2": 0, "999999d": 0} {
		got, err := duration(text)
		if got != time.Duration(hours)*time.Hour || (err != nil) != (hours == 0) {
			t.Errorf("%s: %v, %v; want %dh", text, got, err, hours)
		}
	}
}
