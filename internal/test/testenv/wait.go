package testenv

import (
	"context"
	"testing"
	"time"
)

// Timeout is long enough for any single step of a test on a busy machine.
const Timeout = 30 * time.Second

// NewServerTimeout is long enough to create and start a PostgreSQL server. initdb needs so much
// processor time that it can take more than a minute while other tests run.
const NewServerTimeout = 6 * Timeout

const (
	minPollInterval = 2 * time.Millisecond
	maxPollInterval = 200 * time.Millisecond

	// maxSparingInterval is the longest interval of EventuallySparingly.
	maxSparingInterval = time.Second
)

// Eventually calls check until it returns nil. After the timeout the test fails with the last error.
func Eventually(tb testing.TB, timeout time.Duration, check func() error) {
	tb.Helper()

	if err := poll(timeout, maxPollInterval, check); err != nil {
		tb.Fatalf("timed out after %s: %v", timeout, err)
	}
}

// EventuallySparingly is like Eventually, but for a check that needs much processor time, such as one that starts
// a process. In a long wait, it calls check only once per second, and so can miss a brief state.
func EventuallySparingly(tb testing.TB, timeout time.Duration, check func() error) {
	tb.Helper()

	// The last check can begin a whole interval before the end.
	if err := poll(timeout+maxSparingInterval, maxSparingInterval, check); err != nil {
		tb.Fatalf("timed out after %s: %v", timeout, err)
	}
}

func poll(timeout, maxInterval time.Duration, check func() error) error {
	expired := time.After(timeout)
	for wait := minPollInterval; ; wait = min(2*wait, maxInterval) {
		err := check()
		if err == nil {
			return nil
		}

		select {
		case <-time.After(wait):
		case <-expired:
			return err
		}
	}
}

// Context returns a context that is canceled after the timeout or when the test ends.
func Context(tb testing.TB, timeout time.Duration) context.Context {
	tb.Helper()

	ctx, cancel := context.WithTimeout(tb.Context(), timeout)
	tb.Cleanup(cancel)
	return ctx
}

// cleanupContext returns a context for tb.Cleanup, where tb.Context is already canceled.
func cleanupContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), Timeout)
}
