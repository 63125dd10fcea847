package bench

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/testenv"
)

const drainMax = 5 * time.Minute

// backlog is an outbox whose rows wait behind a slot that nobody reads. Each run reads a copy of that slot.
type backlog struct {
	tb          testing.TB
	rows        int
	databaseURL string
	socketURL   string
	nats        *testenv.NATSServer
	js          jetstream.JetStream
	bareloop    string // the program
	samplePath  string // the message that it publishes: one of the forwarder's
}

func newBacklog(tb testing.TB, rows, perTransaction int) *backlog {
	tb.Helper()
	url := testenv.NewPostgres(tb, devstack.PostgresOptions{
		Settings: map[string]string{"unix_socket_directories": os.TempDir(), "track_commit_timestamp": "on", "autovacuum": "off"},
	}).URL("postgres")
	b := &backlog{
		tb: tb, rows: rows, databaseURL: url, socketURL: url + "&host=" + os.TempDir(), nats: testenv.NATS(tb),
		bareloop: filepath.Join(tb.TempDir(), "bareloop"), samplePath: filepath.Join(tb.TempDir(), "sample.json"),
	}
	b.js = testenv.JetStream(tb, b.nats.URL())
	if out, err := testenv.Go("build", "-o", b.bareloop, "./bareloop").CombinedOutput(); err != nil {
		tb.Fatalf("build bareloop: %v\n%s", err, out)
	}
	testenv.Run(tb, testenv.Binary(tb), "setup", "--database-url", b.databaseURL, "--slot", "backlog", "--no-stream").WaitExit(0,
		testenv.Deadline)
	insert := fmt.Sprintf(`DO $$ BEGIN FOR tx IN 1..%[1]d LOOP
		INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', 'order-' || tx %% 1000, tx / 1000 * %[2]d + i, 'placed', jsonb_build_object('n', tx, 'customer', 'customer-' || tx %% 77,
			'currency', 'EUR', 'total', 1234.56, 'note', repeat('benchmark ', 20))
		FROM generate_series(1, %[2]d) i; COMMIT; END LOOP; END $$`, rows/perTransaction, perTransaction)
	if _, err := testenv.Connect(tb, b.databaseURL).Exec(testenv.Context(tb, drainMax), insert); err != nil {
		tb.Fatal(err)
	}
	return b
}

// run runs a program on a copy of the slot and a fresh stream. It calls write once the program reads the slot, and
// measure when the stream holds every row.
func (b *backlog) run(program string, write func(), measure func(stream *jetstream.StreamInfo, pid, walsender int)) {
	b.tb.Helper()
	slot, name := testenv.UniqueName("run"), testenv.UniqueName("RUN")
	testenv.Exec(b.tb, b.databaseURL, "SELECT pg_copy_logical_replication_slot('backlog', '"+slot+"')", "CHECKPOINT")
	ctx := testenv.Context(b.tb, drainMax)
	stream, err := b.js.CreateStream(ctx, jetstream.StreamConfig{Name: name, Subjects: []string{name + ".>"}, AllowBatchPublish: true})
	if err != nil {
		b.tb.Fatal(err)
	}
	args := []string{program, "start", "--http", "127.0.0.1:0", "--stream", name, "--subject", name + ".{aggregate_type}.{event_type}"}
	bare := []string{b.bareloop, "--sample", b.samplePath, "--subject", name + ".order.placed"}
	switch program {
	case forwarder:
		args[0] = testenv.Binary(b.tb)
	case barePlain:
		args = bare
	case bareBatches:
		args = append(bare, "--stream", name)
	}
	args = append(args, "--database-url", b.databaseURL, "--nats-url", b.nats.URL(), "--slot", slot, "--publication", "backlog")
	process, walsender := testenv.Run(b.tb, args[0], args[1:]...), 0
	testenv.Eventually(b.tb, testenv.Deadline, func() error {
		walsender, err = strconv.Atoi(testenv.Query(b.tb, b.databaseURL, "SELECT active_pid FROM pg_replication_slots WHERE slot_name = $1",
			slot)[0])
		return err
	})
	write()
	testenv.Eventually(b.tb, drainMax, func() error {
		info, err := stream.Info(ctx)
		if err == nil && int(info.State.LastSeq) != b.rows {
			err = fmt.Errorf("the stream holds %d of %d events", info.State.LastSeq, b.rows)
		}
		return err
	})
	measure(stream.CachedInfo(), process.PID(), walsender)
	process.Kill()
	if program == forwarder {
		b.takeSample(stream)
	}
	testenv.DeleteStream(b.tb, b.js, name)
	testenv.Eventually(b.tb, testenv.Deadline, func() error { // the server has to notice the end first
		_, err := testenv.TryQuery(ctx, b.databaseURL, "SELECT pg_drop_replication_slot($1)::text", slot)
		return err
	})
}

// drain returns events a second, microseconds of CPU an event for each of the three processes, and MiB.
func (b *backlog) drain(program string) (figures []float64) {
	events, natsBefore := float64(b.rows), b.cpu(b.nats.PID())
	b.run(program, func() {}, func(stream *jetstream.StreamInfo, pid, walsender int) {
		figures = []float64{
			events / stream.State.LastTime.Sub(stream.State.FirstTime).Seconds(),
			b.cpu(pid) / events, b.cpu(walsender) / events, (b.cpu(b.nats.PID()) - natsBefore) / events, b.peakMiB(pid),
		}
	})
	return figures
}

// follow commits an event every millisecond. It returns p50 and p99 from commit to stored, in microseconds.
func (b *backlog) follow(program string) []float64 {
	testenv.Exec(b.tb, b.databaseURL, "TRUNCATE outbox", "SELECT pg_replication_slot_advance('backlog', pg_current_wal_lsn())")
	conn := testenv.Connect(b.tb, b.databaseURL)
	var delays []float64
	b.run(program, func() {
		began := time.Now()
		for i := range b.rows {
			<-time.After(time.Until(began.Add(time.Duration(i) * time.Millisecond)))
			if _, err := conn.Exec(b.tb.Context(), "SELECT outbox_append('order', $1, 'placed', to_jsonb(repeat('x', 300)))", "1"); err != nil {
				b.tb.Fatal(err)
			}
		}
	}, func(stream *jetstream.StreamInfo, _, _ int) {
		commits := testenv.Query(b.tb, b.databaseURL, "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin)) * 1e6 FROM outbox ORDER BY id")
		for i, m := range testenv.DumpHeaders(b.tb, b.nats.URL(), stream.Config.Name) {
			committed, _ := strconv.ParseFloat(commits[i], 64)
			delays = append(delays, float64(m.StoredAt.UnixMicro())-committed)
		}
	})
	delays = delays[b.rows/10:] // the program was still connecting
	slices.Sort(delays)
	return []float64{delays[len(delays)/2], delays[len(delays)*99/100]}
}

// takeSample keeps a message from the middle of a stream that the forwarder filled.
func (b *backlog) takeSample(stream jetstream.Stream) {
	b.tb.Helper()
	msg, err := stream.GetMsg(b.tb.Context(), uint64(b.rows/2))
	if err != nil {
		b.tb.Fatal(err)
	}
	text, err := json.Marshal(map[string]any{"header": msg.Header, "body_size": len(msg.Data)})
	if err == nil {
		err = os.WriteFile(b.samplePath, text, 0o600)
	}
	if err != nil {
		b.tb.Fatal(err)
	}
}

// cpu returns the microseconds that a process has used.
func (b *backlog) cpu(pid int) float64 {
	b.tb.Helper()
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		b.tb.Fatal(err)
	}
	fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:])) // the name before may hold blanks
	user, _ := strconv.ParseFloat(fields[11], 64)
	system, _ := strconv.ParseFloat(fields[12], 64)
	return (user + system) * 10_000 // ticks of 1/100 s
}

func (b *backlog) peakMiB(pid int) float64 {
	b.tb.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		b.tb.Fatal(err)
	}
	_, after, _ := strings.Cut(string(status), "VmHWM:")
	kib, _ := strconv.ParseFloat(strings.Fields(after)[0], 64)
	return kib / 1024
}
