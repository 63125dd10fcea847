package drill

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const (
	// waitTimeout bounds every wait for the forwarders or for an event.
	waitTimeout    = time.Minute
	cleanupTimeout = stream.DefaultRetryTimeout + 30*time.Second
	pollInterval   = 10 * time.Millisecond
)

// Config configures a drill.
type Config struct {
	Postgres pg.Config
	NATS     sink.ClientConfig

	// Environment is the environment of the forwarder processes. It must select the same servers.
	Environment []string

	// Stream is the user's stream. The drill's own stream gets the same number of replicas.
	Stream string

	// Duration is how long faults are injected or observed.
	Duration time.Duration

	// Rate is the number of events written per second. It must be positive.
	Rate float64

	// Observe leaves it to the operator to inject faults.
	Observe bool

	// Output receives the timeline as it unfolds, and then the summary.
	Output io.Writer

	// Log receives warnings and, if its debug level is enabled, the log records of the forwarders.
	Log *slog.Logger
}

// drill is the state of one run. It writes numbered events to a temporary outbox (the sandbox), injects
// faults into the two forwarders that deliver them (the nodes), and records what reaches the stream.
type drill struct {
	cfg        Config
	executable string
	sandbox    *sandbox
	nodes      *pair
	recorder   *recorder
	timeline   *timeline
	failovers  failoverLog
	startedAt  time.Time

	// written is the highest event number that is known to be committed.
	written atomic.Int64
}

// Run runs a drill until cfg.Duration has elapsed or ctx is canceled, waits for the remaining
// events, and removes what it created. Violations are part of the report, not errors.
func Run(ctx context.Context, cfg Config) (Report, error) {
	executable, err := os.Executable()
	if err != nil {
		return Report{}, fmt.Errorf("find executable: %w", err)
	}

	nats, err := stream.DialWithRetry(ctx, cfg.NATS, stream.RetryPolicy{Timeout: stream.DefaultRetryTimeout, Log: cfg.Log})
	if err != nil {
		return Report{}, err
	}
	defer nats.Close()

	conn, err := pg.Connect(ctx, cfg.Postgres, "outbox-cdc drill")
	if err != nil {
		return Report{}, err
	}
	defer func() { _ = conn.Close(ctx) }()

	// Events that wait for a synchronous standby server would be reported as lost.
	standbys, err := slot.ReadStandbys(ctx, conn)
	if err != nil {
		return Report{}, err
	}
	if err := cmp.Or(rules.StandbysVisible(standbys).Fault(), rules.StandbysConnected(standbys).Fault()); err != nil {
		return Report{}, err
	}

	name, err := lockSandboxName(ctx, conn)
	if err != nil {
		return Report{}, err
	}

	d := &drill{
		cfg:        cfg,
		executable: executable,
		sandbox:    &sandbox{name: name, postgres: cfg.Postgres, nats: nats},
		timeline:   &timeline{out: cfg.Output},
	}

	// Remove what a killed drill may have left, before anything is created. A user who may not delete the
	// stream finds out now rather than during the cleanup.
	if err := d.sandbox.remove(ctx); err != nil {
		return Report{}, explainMissingPrivilege(err)
	}

	report, err := d.runInSandbox(ctx, conn)
	report.Leftovers = d.cleanUp(ctx)
	if err != nil {
		for _, leftover := range report.Leftovers {
			d.timeline.addf("%s", leftover)
		}

		return Report{}, explainMissingPrivilege(err)
	}

	report.Failovers = d.failovers.list()
	if len(report.Failovers) > 0 {
		report.Caveat = slotCaveat
	}

	report.Timeline = d.timeline.finish(report.String())

	return report, nil
}

// runInSandbox creates the sandbox and runs the forwarders, which have exited when it returns.
func (d *drill) runInSandbox(ctx context.Context, conn *pg.Conn) (report Report, err error) {
	if err := d.sandbox.create(ctx, conn, d.cfg.Stream); err != nil {
		return Report{}, err
	}

	if d.nodes, err = startPair(d.startCommand, &d.failovers, d.cfg.Log); err != nil {
		return Report{}, err
	}
	defer d.nodes.close()

	return d.run(ctx)
}

func (d *drill) run(ctx context.Context) (Report, error) {
	if !waitUntil(ctx, d.nodes.ready) {
		if err := ctx.Err(); err != nil {
			return Report{}, err
		}

		return Report{}, fmt.Errorf("the forwarders did not become ready: %s", d.nodes)
	}

	d.startedAt = time.Now()
	d.recorder = newRecorder(d.startedAt)

	consumer, err := d.consumeEvents(ctx)
	if err != nil {
		return Report{}, err
	}
	defer consumer.Stop()

	if err := d.runUnderLoad(ctx); err != nil {
		return Report{}, err
	}

	// An interrupted drill waits too, or it would report the events in flight as lost.
	written := d.written.Load()
	drained := func() bool { return d.recorder.progress().highest >= written }
	if !waitUntil(context.WithoutCancel(ctx), drained) {
		d.timeline.addf("the last events did not arrive: %s", d.nodes)
	}

	return d.recorder.report(written, time.Since(d.startedAt)), nil
}

// runUnderLoad injects or observes faults while a goroutine writes events.
func (d *drill) runUnderLoad(ctx context.Context) error {
	var writer sync.WaitGroup
	defer writer.Wait()

	// The writer outlives ctx, because an interrupted scenario may need new events to finish.
	writeCtx, stopWriting := context.WithCancel(context.WithoutCancel(ctx))
	defer stopWriting()

	writer.Go(func() { d.writeEvents(writeCtx) })
	d.timeline.addf("the drill's forwarder %s leads, %s stands by; writing %g events per second",
		d.nodes.leader().name, d.nodes.standby().name, d.cfg.Rate)

	if d.cfg.Observe {
		d.observe(ctx)
		return nil
	}

	return d.injectFaults(ctx)
}

func (d *drill) hasTimeLeft() bool {
	return time.Since(d.startedAt) < d.cfg.Duration
}

// waitUntil polls a condition, and reports whether it became true within waitTimeout.
func waitUntil(ctx context.Context, condition func() bool) bool {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()

	for !condition() {
		if !sleep(ctx, pollInterval) {
			return false
		}
	}

	return true
}

// sleep waits for the duration. It returns false if ctx is canceled first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}
