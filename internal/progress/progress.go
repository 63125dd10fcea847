package progress

import (
	"log/slog"
	"sync"
	"time"
)

const logInterval = 2 * time.Second

// Reporter periodically logs the current step of a long operation. A short one logs nothing.
// The zero value never logs, and must not be stopped.
type Reporter struct {
	startedAt time.Time
	stopped   chan struct{}
	logging   sync.WaitGroup

	mu    sync.Mutex
	step  string
	done  int64
	total int64
}

// Start starts a goroutine that logs until Stop is called. The logger may be nil.
func Start(log *slog.Logger) *Reporter {
	r := &Reporter{startedAt: time.Now(), stopped: make(chan struct{})}
	if log == nil {
		return r
	}

	r.logging.Go(func() {
		for {
			select {
			case <-time.After(logInterval):
				log.Info("still working", r.attrs()...)
			case <-r.stopped:
				return
			}
		}
	})

	return r
}

// Stop stops logging and waits for the goroutine to exit.
func (r *Reporter) Stop() {
	close(r.stopped)
	r.logging.Wait()
}

// Begin starts the next step. The total is zero if the step cannot be measured.
func (r *Reporter) Begin(step string, total int64) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.step = step
	r.done = 0
	r.total = total
}

// SetDone records how much of the current step is complete.
func (r *Reporter) SetDone(done int64) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.done = done
}

func (r *Reporter) attrs() []any {
	r.mu.Lock()
	defer r.mu.Unlock()

	attrs := []any{"step", r.step, "elapsed", time.Since(r.startedAt).Round(time.Second).String()}
	if r.total > 0 {
		attrs = append(attrs, "done", r.done, "total", r.total)
	}

	return attrs
}
