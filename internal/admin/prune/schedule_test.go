package prune

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// runFor lets a leader prune for a period on a fake clock. It returns the number of runs and the log.
func runFor(t *testing.T, period, retention time.Duration, result Result) (runs int, log string) {
	t.Helper()

	var output strings.Builder

	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), period)
		defer cancel()

		isStreaming := func() bool { return true }
		run := func(context.Context) (Result, error) {
			runs++
			return result, nil
		}

		Periodically(ctx, slog.New(slog.NewTextHandler(&output, nil)), retention, isStreaming, run)
	})

	return runs, output.String()
}

func TestIntervalFollowsTheRetentionWithinBounds(t *testing.T) {
	t.Parallel()

	for retention, want := range map[time.Duration]int{
		time.Millisecond: 120,
		10 * time.Minute: 12,
		24 * time.Hour:   2,
	} {
		if got, _ := runFor(t, 2*time.Hour, retention, Result{}); got != want {
			t.Errorf("retention %s: %d runs in two hours, want %d", retention, got, want)
		}
	}
}

func TestPauseAfterAFailedRunGrowsWithItsDuration(t *testing.T) {
	t.Parallel()

	const retention = 10 * time.Minute

	for duration, want := range map[time.Duration]time.Duration{
		0:               5 * time.Second,
		2 * time.Second: 40 * time.Second,
		time.Minute:     retention,
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 2*retention)
			defer cancel()

			var startTimes []time.Time

			isStreaming := func() bool { return true }
			fail := func(context.Context) (Result, error) {
				startTimes = append(startTimes, time.Now())
				<-time.After(duration) // The clock is simulated.

				return Result{}, errors.New("permission denied")
			}

			Periodically(ctx, slog.New(slog.DiscardHandler), retention, isStreaming, fail)

			if len(startTimes) < 2 {
				t.Fatalf("a failed run of %s was not repeated", duration)
			}

			if got := startTimes[1].Sub(startTimes[0]); got != want {
				t.Errorf("a failed run of %s was repeated after %s, want %s", duration, got, want)
			}
		})
	}
}

func TestOnlyIneligibleRowsCauseAWarning(t *testing.T) {
	t.Parallel()

	for result, want := range map[Result]string{
		{Deleted: 9}:          "level=INFO",
		{Deleted: 9, Kept: 3}: "level=WARN",
	} {
		if _, log := runFor(t, time.Minute, time.Minute, result); !strings.Contains(log, want) {
			t.Errorf("%+v: logged %q, want %s", result, log, want)
		}
	}
}
