package prune

import (
	"context"
	"log/slog"
	"time"
)

const (
	runInterval = time.Hour

	// leaderPollInterval is how soon a new leader prunes for the first time.
	leaderPollInterval = time.Second
)

// Hourly calls run as soon as isStreaming reports true, and then at most once per hour while it
// does. It logs the results, and blocks until ctx is canceled.
func Hourly(ctx context.Context, log *slog.Logger, isStreaming func() bool, run func(context.Context) (Result, error)) {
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
				"reason", KeptReason, "hint", "outbox-cdc verify")
		case result.Deleted > 0:
			log.Info("prune", "deleted", result.Deleted)
		}
	}
}
