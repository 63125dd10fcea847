package prune

import (
	"context"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
)

const (
	// The interval between runs is the retention period, within these bounds. The table then holds
	// about twice the rows that it has to, at most.
	minRunInterval = time.Minute
	maxRunInterval = time.Hour

	// A failed run is repeated sooner, so that its report does not outlast the cause by an hour. The pause is
	// a multiple of the time that the run has taken, which bounds the load.
	minRetryInterval = 5 * time.Second
	retryPauseFactor = 20

	// leaderPollInterval is how soon a new leader prunes for the first time.
	leaderPollInterval = time.Second
)

// Periodically calls run as soon as isStreaming reports true, and then repeatedly while it does:
// once per retention period, but at least hourly and at most once per minute. It retries a failed run
// sooner, logs the results, and blocks until ctx is canceled.
func Periodically(
	ctx context.Context, log *slog.Logger, retention time.Duration,
	isStreaming func() bool, run func(context.Context) (Result, error),
) {
	runInterval := min(max(retention, minRunInterval), maxRunInterval)

	ticker := time.NewTicker(leaderPollInterval)
	defer ticker.Stop()

	var (
		nextRunAt   time.Time
		lastFailure string
	)

	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}

		if !isStreaming() || time.Now().Before(nextRunAt) {
			continue
		}

		startedAt := time.Now()

		result, err := run(ctx)
		if err != nil && ctx.Err() == nil {
			pause := max(minRetryInterval, retryPauseFactor*time.Since(startedAt))
			nextRunAt = startedAt.Add(min(pause, runInterval))

			if err.Error() != lastFailure {
				lastFailure = err.Error()
				log.Warn("cannot delete old rows", "error", lastFailure, "hint", rules.Classify(err).Hint)
			}

			continue
		}

		nextRunAt = startedAt.Add(runInterval)
		lastFailure = ""

		switch {
		case result.Kept > 0:
			log.Warn("some old rows were not deleted", "deleted", result.Deleted, "kept", result.Kept,
				"reason", KeptReason, "hint", result.Hint)
		case result.Deleted > 0:
			log.Info("deleted old rows", "deleted", result.Deleted)
		}
	}
}
