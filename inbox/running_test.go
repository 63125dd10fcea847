package inbox

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var errInjected = errors.New("injected failure")

// writeEffect is the handler of most tests.
func writeEffect(ctx context.Context, tx pgx.Tx, event Event) error {
	_, err := tx.Exec(ctx, insertEffectSQL, event.ID, event.AggregateID, event.AggregateVersion)
	return err
}

// failOn returns a handler that always fails for event n.
func failOn(n int) Handler {
	return func(ctx context.Context, tx pgx.Tx, event Event) error {
		if event.ID == eventID(n) {
			return errInjected
		}
		return writeEffect(ctx, tx, event)
	}
}

// gate lets a test act while a handler is running. It can be passed only once.
type gate struct {
	entered chan struct{}
	opened  chan struct{}
}

func newGate() *gate {
	return &gate{entered: make(chan struct{}), opened: make(chan struct{})}
}

func (g *gate) open() { close(g.opened) }

// pass blocks until the gate is opened.
func (g *gate) pass() {
	close(g.entered)
	<-g.opened
}

// passThenWrite is a handler that ignores its context until the gate is opened.
func (g *gate) passThenWrite(ctx context.Context, tx pgx.Tx, event Event) error {
	g.pass()
	return writeEffect(ctx, tx, event)
}

// blockUntilCanceled is a handler that never succeeds.
func (g *gate) blockUntilCanceled(ctx context.Context, _ pgx.Tx, _ Event) error {
	close(g.entered)
	<-ctx.Done()

	return ctx.Err()
}

// runningConsumer is a Consumer whose Run method executes in the background.
type runningConsumer struct {
	*Consumer
	tb     testing.TB
	cancel context.CancelFunc
	done   chan error
	logs   *logBuffer
	waited bool
}

// run starts a consumer that stops when the test finishes. Unless cfg specifies otherwise, it has
// two workers and a short backoff. Whether it is ordered depends on the fixture.
func (f *fixture) run(handler Handler, cfg Config) *runningConsumer {
	f.tb.Helper()
	return f.runOn(f.pool(), handler, cfg)
}

func (f *fixture) runOn(pool *pgxpool.Pool, handler Handler, cfg Config) *runningConsumer {
	f.tb.Helper()
	f.ensureSource()

	return f.start(pool, handler, cfg)
}

// start is like runOn, but leaves the JetStream consumer to Run.
func (f *fixture) start(pool *pgxpool.Pool, handler Handler, cfg Config) *runningConsumer {
	f.tb.Helper()

	logs := &logBuffer{}
	cfg.Name = cmp.Or(cfg.Name, "billing")
	cfg.Workers = cmp.Or(cfg.Workers, 2)
	cfg.MinBackoff = cmp.Or(cfg.MinBackoff, 20*time.Millisecond)
	cfg.MaxBackoff = cmp.Or(cfg.MaxBackoff, 500*time.Millisecond)
	cfg.Stream = f.stream
	cfg.Ordered = f.ordered()
	cfg.Logger = slog.New(slog.NewTextHandler(logs, &slog.HandlerOptions{Level: slog.LevelDebug}))

	consumer, err := New(pool, f.js, handler, cfg)
	must(f.tb, err)
	consumer.source.durable = f.sourceConfig.Durable
	consumer.monitorInterval = f.monitorInterval
	consumer.stallCheckInterval = f.stallCheckInterval
	consumer.source.fetchTimeout = 100 * time.Millisecond // This speeds up shutdown.

	ctx, cancel := context.WithCancel(context.Background())
	r := &runningConsumer{
		Consumer: consumer,
		tb:       f.tb,
		cancel:   cancel,
		done:     make(chan error, 1),
		logs:     logs,
	}
	go func() { r.done <- r.Run(ctx) }()

	f.tb.Cleanup(func() {
		if !r.waited {
			r.stop()
		}
		if f.tb.Failed() {
			f.tb.Logf("consumer log:\n%s", logs)
		}
	})

	return r
}

// stop shuts the consumer down and checks that Run succeeds.
func (r *runningConsumer) stop() {
	r.tb.Helper()

	r.cancel()
	if err := r.wait(); err != nil {
		r.tb.Errorf("Run: %v", err)
	}
}

// wait returns the result of Run.
func (r *runningConsumer) wait() error {
	r.waited = true

	select {
	case err := <-r.done:
		return err
	case <-time.After(testenv.Timeout):
		return errors.New("Run has not returned")
	}
}

func (r *runningConsumer) countLogged(text string) int {
	return strings.Count(r.logs.String(), text)
}

func (r *runningConsumer) waitLogged(text string) {
	r.tb.Helper()
	waitUntil(r.tb, "the log contains "+text, func() bool { return r.countLogged(text) > 0 })
}

func (r *runningConsumer) expectNotLogged(text string) {
	r.tb.Helper()

	if r.countLogged(text) > 0 {
		r.tb.Errorf("the log unexpectedly contains %q", text)
	}
}

// logBuffer is a buffer that is safe for concurrent use.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.buf.Write(b)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.buf.String()
}
