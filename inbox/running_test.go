package inbox

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// running is a consumer that runs.
type running struct {
	*Consumer
	tb     testing.TB
	cancel context.CancelFunc
	done   chan error
	logs   *logs
	ended  bool
}

// run starts a consumer; it is stopped with the test.
func (f *fixture) run(h Handler, change ...func(*Config)) *running {
	f.tb.Helper()
	return f.runOn(f.pool(), f.consumer(), h, change...)
}

func (f *fixture) runOn(pool *pgxpool.Pool, consumer jetstream.Consumer, h Handler, change ...func(*Config)) *running {
	f.tb.Helper()
	r := &running{tb: f.tb, done: make(chan error, 1), logs: &logs{}}
	cfg := Config{Name: "billing", Workers: 2, BackoffMin: 20 * time.Millisecond, BackoffMax: 500 * time.Millisecond,
		Logger: slog.New(slog.NewTextHandler(r.logs, &slog.HandlerOptions{Level: slog.LevelDebug}))}
	for _, f := range change {
		f(&cfg)
	}
	c, err := New(pool, consumer, h, cfg)
	if err != nil {
		f.tb.Fatal(err)
	}
	r.Consumer, c.pullWait = c, 100*time.Millisecond // so that it stops soon
	ctx, cancel := context.WithCancel(context.Background())
	r.cancel = cancel
	go func() { r.done <- r.Run(ctx) }()
	f.tb.Cleanup(func() {
		if !r.ended {
			r.stop()
		}
		if f.tb.Failed() || os.Getenv("SHOW") != "" {
			f.tb.Logf("log of the consumer:\n%s", r.logs.String())
		}
	})
	return r
}

// stop ends the consumer, which must not fail.
func (r *running) stop() {
	r.tb.Helper()
	r.cancel()
	if err := r.wait(); err != nil {
		r.tb.Errorf("Run: %v", err)
	}
}

// wait returns what Run returns.
func (r *running) wait() error {
	r.tb.Helper()
	r.ended = true
	select {
	case err := <-r.done:
		return err
	case <-time.After(testenv.Deadline):
		return errors.New("Run has not returned")
	}
}

// logged waits until the consumer has logged a text n times.
func (r *running) logged(text string, n int) {
	r.tb.Helper()
	testenv.Eventually(r.tb, testenv.Deadline, func() error {
		return expect("times that it logged "+text, strings.Count(r.logs.String(), text) >= n)
	})
}

// logs is a log that several goroutines write.
type logs struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logs) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *logs) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}
