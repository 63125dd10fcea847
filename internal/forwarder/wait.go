package forwarder

import (
	"context"
	"time"
)

// sleep waits for the duration. It returns false if ctx is canceled.
func sleep(ctx context.Context, duration time.Duration) bool {
	return sleepOrWake(ctx, duration, nil)
}

// sleepOrWake is like sleep, but returns early when wake is signaled.
func sleepOrWake(ctx context.Context, duration time.Duration, wake <-chan struct{}) bool {
	select {
	case <-time.After(duration):
	case <-wake:
	case <-ctx.Done():
	}

	return ctx.Err() == nil
}

// withGracePeriod returns a context that is canceled the given period after its parent.
func withGracePeriod(parent context.Context, period time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(parent))

	stop := context.AfterFunc(parent, func() {
		sleep(ctx, period)
		cancel()
	})

	return ctx, func() {
		stop()
		cancel()
	}
}
