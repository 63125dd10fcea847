package bench

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// A condition is one row of a benchmark's table.
type condition struct {
	name     string
	workload workload

	// unixSocket connects to PostgreSQL through a Unix-domain socket instead of TCP.
	unixSocket bool

	// synchronous gives PostgreSQL a synchronous standby.
	synchronous bool

	// tls applies to the connections to both servers.
	tls bool

	// roundTrip is added between the program and NATS.
	roundTrip time.Duration

	// natsVersion defaults to the release in go.mod, and replicas to 1.
	natsVersion string
	replicas    int

	// onDisk puts the stream on a disk. So does syncAlways, which also sets sync_interval: always.
	onDisk     bool
	syncAlways bool

	// foreignMessages are in the stream before the program starts, which makes it a shared stream.
	foreignMessages int

	// references are measured alongside the forwarder. Relative targets refer to the first.
	references []program
	targets    []target
}

// A fixture provides the servers of one condition.
type fixture struct {
	condition
	tb       testing.TB
	backlogs *backlogs
	nats     *natsCluster
	js       jetstream.JetStream

	// samplePath holds one of the forwarder's messages, for the bare loops to imitate.
	samplePath   string
	bareLoopPath string
}

func newFixture(tb testing.TB, backlogs *backlogs, c condition) *fixture {
	c.replicas = max(1, c.replicas)
	f := &fixture{
		condition:  c,
		tb:         tb,
		backlogs:   backlogs,
		samplePath: filepath.Join(tb.TempDir(), "sample.json"),
	}

	f.nats = startNATS(tb, c)
	f.js = testenv.JetStream(tb, f.nats.directURL)
	return f
}

// bareLoop builds the bare loop on first use and returns its path.
func (f *fixture) bareLoop() string {
	if f.bareLoopPath == "" {
		f.bareLoopPath = filepath.Join(f.tb.TempDir(), "bareloop")
		output(f.tb, testenv.Go("build", "-o", f.bareLoopPath, "./bareloop"))
	}
	return f.bareLoopPath
}

// A run is one program's delivery of the backlog into a new stream.
type run struct {
	*fixture
	program    program
	db         *database
	natsURL    string
	streamName string
	stream     jetstream.Stream
	process    *testenv.Program
}

func (f *fixture) newRun(p program) *run {
	r := &run{
		fixture:    f,
		program:    p,
		db:         f.backlogs.get(p, f.condition),
		natsURL:    f.nats.clientURLs[firstServer],
		streamName: "OUTBOX", // The definition outlives the run.
	}
	r.db.rewind(f.tb)

	// Each build gets the stream configuration that its users would get.
	r.command("setup", "--no-slot", "--replicas", strconv.Itoa(f.replicas)).WaitExit(0, testenv.Timeout)
	stream, err := f.js.Stream(f.tb.Context(), r.streamName)
	must(f.tb, err)
	r.stream = stream
	r.natsURL = f.nats.leaderURL(stream.CachedInfo())

	for range f.foreignMessages {
		_, err := f.js.Publish(f.tb.Context(), "outbox.foreign.message", nil)
		must(f.tb, err)
	}
	return r
}

// connectionFlags returns the flags that outbox-cdc and the bare loop have in common.
func (r *run) connectionFlags() []string {
	flags := []string{"--database-url", r.db.url(r.condition), "--nats-url", r.natsURL, "--stream", r.streamName}
	if r.tls {
		flags = append(flags, "--nats-ca", r.nats.caPath)
	}
	return flags
}

// command starts a command of outbox-cdc.
func (r *run) command(args ...string) *testenv.Program {
	return testenv.Run(r.tb, r.db.binary, slices.Concat(args, r.connectionFlags())...)
}

func (r *run) start(flags ...string) {
	switch r.program {
	case forwarder, baseline:
		r.process = r.command(append([]string{"start", "--http", "127.0.0.1:0"}, flags...)...)
	case barePlain, bareBatches:
		args := []string{"--sample", r.samplePath, fmt.Sprint("--batches=", r.program == bareBatches)}
		r.process = testenv.Run(r.tb, r.bareLoop(), slices.Concat(args, flags, r.connectionFlags())...)
	}
}

// stop shuts the forwarder down gracefully.
func (r *run) stop() {
	r.process.Signal(syscall.SIGTERM)
	r.process.WaitExit(0, testenv.Timeout)
	r.db.waitUntil(r.tb, slotIsFreeSQL)
}

// waitStored waits until the stream holds at least count messages.
func (r *run) waitStored(count int) jetstream.StreamState {
	return r.waitStream(func(state jetstream.StreamState) bool { return int(state.Msgs) >= count })
}

func (r *run) waitStream(done func(jetstream.StreamState) bool) jetstream.StreamState {
	testenv.Eventually(r.tb, stepTimeout, func() error {
		select {
		case <-r.process.Done():
			r.tb.Fatalf("%s exited:\n%s", r.program, r.process.Stderr())
		default:
		}

		info, err := r.stream.Info(r.tb.Context())
		if err != nil {
			return err
		}
		if !done(info.State) {
			return fmt.Errorf("the stream holds only %d messages", info.State.Msgs)
		}
		return nil
	})
	return r.stream.CachedInfo().State
}

// finish frees the servers for the next run.
func (r *run) finish() {
	r.process.Kill()
	if r.program == forwarder {
		r.saveSample()
	}
	testenv.DeleteStream(r.tb, r.js, r.streamName)
}

// saveSample saves a message from the middle of the stream.
func (r *run) saveSample() {
	msg, err := r.stream.GetMsg(testenv.Context(r.tb, testenv.Timeout), r.stream.CachedInfo().State.LastSeq/2+1)
	must(r.tb, err)

	sample, err := json.Marshal(map[string]any{"subject": msg.Subject, "header": msg.Header, "body_size": len(msg.Data)})
	must(r.tb, err)
	must(r.tb, os.WriteFile(r.samplePath, sample, 0o600))
}
