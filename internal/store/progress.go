package store

import (
	"log/slog"
	"sync"
	"time"
)

const progressInterval = 2 * time.Second

// progress periodically logs the current step of a long operation. A short one logs nothing.
type progress struct {
	startedAt time.Time
	stopped   chan struct{}
	logging   sync.WaitGroup

	mu          sync.Mutex
	step        string
	done, total int64
}

// startProgress starts a goroutine that logs until stop is called. The logger may be nil.
func startProgress(log *slog.Logger) *progress {
	p := &progress{startedAt: time.Now(), stopped: make(chan struct{})}
	if log == nil {
		return p
	}

	p.logging.Go(func() {
		for {
			select {
			case <-time.After(progressInterval):
				log.Info("progress", p.attrs()...)
			case <-p.stopped:
				return
			}
		}
	})

	return p
}

func (p *progress) stop() {
	close(p.stopped)
	p.logging.Wait()
}

// begin starts the next step. The total is zero if the step cannot be measured.
func (p *progress) begin(step string, total int64) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.step = step
	p.done = 0
	p.total = total
}

func (p *progress) set(done int64) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.done = done
}

func (p *progress) attrs() []any {
	p.mu.Lock()
	defer p.mu.Unlock()

	attrs := []any{"step", p.step, "elapsed", time.Since(p.startedAt).Round(time.Second).String()}
	if p.total > 0 {
		attrs = append(attrs, "done", p.done, "total", p.total)
	}

	return attrs
}
