package cli

import (
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestDurationsAcceptDays(t *testing.T) {
	testenv.Slow(t)

	valid := map[string]time.Duration{
		"7d":    168 * time.Hour,
		"1d12h": 36 * time.Hour,
		"0.5d":  12 * time.Hour,
		"2h":    2 * time.Hour,
	}
	for text, want := range valid {
		if got, err := parseDuration(text); err != nil || got != want {
			t.Errorf("%s: %v, %v; want %v", text, got, err, want)
		}
	}

	for _, text := range []string{"d", "0d", "-1d", "1d2", "999999d"} {
		if got, err := parseDuration(text); err == nil {
			t.Errorf("%s: %v, want an error", text, got)
		}
	}
}
