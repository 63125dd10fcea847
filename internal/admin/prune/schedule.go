package prune

import (
	"context"
	"log/slog"
	"time"
)

const (
	// The interval between runs is the retention period, within these bounds. The table then holds
	// about twice the rows that it has to, at most.
	minRunInterval = time.Minute
	maxRunInterval = time.Hour

	// leaderPollInterval is how soon a new leader prunes for the first time.
	leaderPollInterval = time.Second
)

// Periodically calls run as soon as isStreaming reports true, and then repeatedly while it does:
// once per retention period, but at least hourly and at most once per minute. It logs the results,
// and blocks until ctx is canceled.
func Periodically(
	ctx context.Context, log *slog.Logger, retention time.Duration,
	isStreaming func() bool, run func(context.Context) (Result, error),
) {
	runInterval := min(max(retention, minRunInterval), maxRunInterval)

	ticker := time.NewTicker(leaderPollInterval)
	defer ticker.Stop()

	var lastRunAt time.Time

	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}

		if !isStreaming() || time.Since(lastRunAt) < runInterval {
			continue
		}

		lastRunAt = time.Now()
		result, err := run(ctx)

		switch {
		case err != nil && ctx.Err() == nil:
			log.Warn("prune", "error", err.Error())
		case result.Kept > 0:
			log.Warn("prune", "deleted", result.Deleted, "kept", result.Kept,
				"reason", KeptReason, "hint", result.Hint)
		case result.Deleted > 0:
			log.Info("prune", "deleted", result.Deleted)
		}
	}
}
