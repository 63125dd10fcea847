package stream

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// RetryPolicy lets a [Client] and its readers outlast an election or a restart of NATS. Only the
// request that has failed is repeated, which is safe because every request of this package is
// idempotent. The zero value reports an outage at once.
type RetryPolicy struct {
	// Timeout is how long after the start of an outage a request is still repeated.
	Timeout time.Duration

	// Log receives one warning per outage. It is required unless Timeout is zero.
	Log *slog.Logger
}

// DefaultRetryTimeout is the [RetryPolicy.Timeout] of a command that has no timeout of its own.
const DefaultRetryTimeout = 30 * time.Second

const retryInterval = 250 * time.Millisecond

// retrier applies a policy to one connection. All requests share one deadline per outage. Otherwise,
// a command that tolerates the failure of five requests would wait five times as long.
type retrier struct {
	RetryPolicy

	// deadline ends the retries in the current outage. It is nil if there is none.
	deadline atomic.Pointer[time.Time]
}

// retry repeats a request while NATS is unavailable, within the policy. It returns the last result.
func retry[T any](ctx context.Context, r *retrier, request func() (T, error)) (T, error) {
	result, err := repeat(ctx, r, request)
	if !sink.IsUnavailable(err) {
		r.deadline.Store(nil)
	}

	return result, err
}

// repeat is like retry, but keeps the deadline after a success. It is for connecting: a restarted
// server accepts connections before JetStream has a leader, so a new connection does not end the
// outage.
func repeat[T any](ctx context.Context, r *retrier, request func() (T, error)) (T, error) {
	var lastErr error

	attempt := func() (result T, _ error) {
		startedAt := time.Now()

		result, lastErr = request()
		if sink.IsUnavailable(lastErr) && ctx.Err() == nil && r.mayRetry(lastErr, startedAt) {
			return result, lastErr
		}

		return result, backoff.Permanent(lastErr)
	}

	result, err := backoff.Retry(ctx, attempt,
		backoff.WithBackOff(backoff.NewConstantBackOff(retryInterval)), backoff.WithMaxElapsedTime(0))
	if errors.Is(err, context.Canceled) {
		return result, err
	}

	// If the context has expired between two attempts, the error of NATS says why.
	return result, lastErr
}

// mayRetry records the failure of a request, and reports whether there is time for another attempt.
func (r *retrier) mayRetry(failure error, startedAt time.Time) bool {
	deadline := startedAt.Add(r.Timeout)
	if current := r.deadline.Load(); current != nil {
		deadline = *current
	}

	isNewOutage := r.deadline.CompareAndSwap(nil, &deadline)
	if time.Until(deadline) < retryInterval {
		return false
	}

	if isNewOutage {
		reason, hint := fault.Describe(failure, "see the log of nats-server")
		r.Log.Warn("waiting for NATS", "reason", reason, "timeout", r.Timeout.String(), "hint", hint)
	}

	return true
}
