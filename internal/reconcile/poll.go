package reconcile

import (
	"context"
	"math"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// noTimeout leaves it to the context or the attempt to stop a poll.
const noTimeout time.Duration = math.MaxInt64

// poll repeats an attempt until it is done or fails. After the timeout it returns false and no error.
func poll(ctx context.Context, timeout, interval time.Duration, attempt func() (done bool, err error)) (bool, error) {
	startedAt := time.Now()

	ticker := time.NewTicker(interval)
	defer ticker.Stop()

	for {
		done, err := attempt()
		if err != nil {
			return done, err
		}
		if done {
			return true, nil
		}
		if time.Since(startedAt) >= timeout {
			return false, nil
		}

		select {
		case <-ticker.C:
		case <-ctx.Done():
			return false, ctx.Err()
		}
	}
}

// retryOn turns an error into the result of an attempt, so that poll retries only this SQLSTATE.
func retryOn(err error, sqlState string) (bool, error) {
	if pg.SQLState(err) == sqlState {
		return false, nil
	}

	return true, err
}
