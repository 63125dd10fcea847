package e2e

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// This file changes the stream's configuration, adds other clients, and sets up NATS servers.

func (o *outbox) openStream() jetstream.Stream {
	o.tb.Helper()

	stream, err := testenv.JetStream(o.tb, o.natsURL).Stream(o.tb.Context(), o.stream)
	if err != nil {
		o.tb.Fatal(err)
	}
	return stream
}

func (o *outbox) streamConfig(js jetstream.JetStream) jetstream.StreamConfig {
	o.tb.Helper()

	s, err := js.Stream(testenv.Context(o.tb, testenv.Timeout), o.stream)
	if err != nil {
		o.tb.Fatal(err)
	}

	return s.CachedInfo().Config
}

// updateStream changes the stream's configuration.
func (o *outbox) updateStream(change func(*jetstream.StreamConfig)) {
	o.tb.Helper()

	js := testenv.JetStream(o.tb, o.natsURL)
	cfg := o.streamConfig(js)
	change(&cfg)

	if _, err := js.UpdateStream(testenv.Context(o.tb, testenv.Timeout), cfg); err != nil {
		o.tb.Fatal(err)
	}
}

// recreateStream deletes the stream and recreates it with a modified configuration.
func (o *outbox) recreateStream(change func(*jetstream.StreamConfig)) {
	o.tb.Helper()

	js := testenv.JetStream(o.tb, o.natsURL)
	cfg := o.streamConfig(js)
	testenv.DeleteStream(o.tb, js, o.stream)
	change(&cfg)
	testenv.Eventually(o.tb, 2*testenv.Timeout, func() error {
		ctx, cancel := context.WithTimeout(o.tb.Context(), 5*time.Second) // A leaderless cluster never responds.
		defer cancel()
		_, err := js.CreateStream(ctx, cfg)
		return err
	})
}

func (o *outbox) purge(options ...jetstream.StreamPurgeOpt) {
	o.tb.Helper()

	if err := o.openStream().Purge(o.tb.Context(), options...); err != nil {
		o.tb.Fatal(err)
	}
}

// shortWindow sets the shortest duplicate window that nats-server accepts, so that deduplication
// cannot hide a repeated publish.
func shortWindow(cfg *jetstream.StreamConfig) { cfg.Duplicates = 100 * time.Millisecond }

// rejectAfter makes the stream accept n messages and reject the rest.
func rejectAfter(n int64) func(*jetstream.StreamConfig) {
	return func(cfg *jetstream.StreamConfig) {
		cfg.Discard = jetstream.DiscardNew
		cfg.MaxMsgs = n
	}
}

// onlyMode disallows the batches of every other mode.
func onlyMode(mode sink.Mode) func(*jetstream.StreamConfig) {
	return func(cfg *jetstream.StreamConfig) {
		cfg.AllowBatchPublish = mode == sink.ModeFastBatch
		cfg.AllowAtomicPublish = mode == sink.ModeAtomicBatch
	}
}

// expectFetched checks that a durable consumer receives these events next. It acknowledges none.
func (o *outbox) expectFetched(durable string, want []string) (messages []jetstream.Msg) {
	o.tb.Helper()

	consumer, err := o.openStream().Consumer(o.tb.Context(), durable)
	if err != nil {
		o.tb.Fatal(err)
	}
	batch, err := consumer.Fetch(len(want))
	if err != nil {
		o.tb.Fatal(err)
	}

	var got []string
	for message := range batch.Messages() {
		messages = append(messages, message)
		got = append(got, message.Headers().Get("Outbox-Event-Id"))
	}
	if !slices.Equal(got, want) {
		o.tb.Fatalf("the consumer received %s, want %s", summary(got), summary(want))
	}
	return messages
}

// runInbox runs an inbox consumer of the outbox's stream until the test ends.
func (o *outbox) runInbox(cfg inbox.Config, handler inbox.Handler) {
	o.tb.Helper()

	ctx := o.tb.Context()

	pool, err := pgxpool.New(ctx, o.databaseURL)
	if err != nil {
		o.tb.Fatal(err)
	}
	o.tb.Cleanup(pool.Close)

	cfg.Stream = o.stream
	cfg.Batch = 200
	cfg.Logger = slog.New(slog.NewTextHandler(o.tb.Output(), nil))

	consumer, err := inbox.New(pool, testenv.JetStream(o.tb, o.natsURL), handler, cfg)
	if err != nil {
		o.tb.Fatal(err)
	}

	var running sync.WaitGroup
	running.Go(func() {
		if err := consumer.Run(ctx); err != nil {
			o.tb.Errorf("run consumer: %v", err)
		}
	})
	o.tb.Cleanup(running.Wait)
}

// startForeignWriter publishes into the outbox's stream until the test ends.
func (o *outbox) startForeignWriter() {
	o.tb.Helper()

	js, err := jetstream.New(testenv.ConnectNATS(o.tb, o.natsURL), jetstream.WithPublishAsyncMaxPending(16))
	if err != nil {
		o.tb.Fatal(err)
	}

	random := testenv.Random(o.tb)
	done := make(chan struct{})
	ctx := o.tb.Context()
	go func() {
		defer close(done)
		for n := 0; ctx.Err() == nil; n++ {
			// No assertion depends on these messages being stored.
			_, _ = js.PublishAsync(fmt.Sprintf("%s.foreign.%d", o.stream, n%10), []byte("not ours"))
			pause(ctx, random.Duration(5*time.Millisecond))
		}
	}()
	o.tb.Cleanup(func() { <-done })
}

// answer subscribes to subject and responds to the nth message with reply(n), unless that is nil.
// It returns the subscription and a counter of received messages.
func (o *outbox) answer(subject string, reply func(n int64) []byte) (*nats.Subscription, *atomic.Int64) {
	o.tb.Helper()

	nc := testenv.ConnectNATS(o.tb, o.natsURL)
	received := new(atomic.Int64)

	sub, err := nc.Subscribe(subject, func(m *nats.Msg) {
		data := reply(received.Add(1))
		if data != nil && m.Reply != "" {
			_ = m.Respond(data) // The connection may already be closed when the test finishes.
		}
	})
	if err != nil {
		o.tb.Fatal(err)
	}
	if err := nc.Flush(); err != nil {
		o.tb.Fatal(err)
	}

	return sub, received
}

// natsUsers returns a server configuration with an admin user and the given users.
func natsUsers(more ...string) string {
	return "authorization { users: [ {user: admin, password: admin}, " + strings.Join(more, ", ") + " ] }"
}

// hostedAccount has limits that are typical of hosted NATS.
const hostedAccount = `
no_auth_user: app
accounts {
	APP {
		users: [{user: app, password: secret}]
		limits { max_connections: 5 }
		jetstream { max_file: 100MB, max_bytes_required: true, max_ack_pending: 1000, max_consumers: 2 }
	}
}`

// clusterURL starts a NATS cluster and returns its comma-separated URLs.
func clusterURL(t *testing.T, version string, size int, config string) string {
	t.Helper()

	_, url := testenv.NATSCluster(t, version, size, config)
	return url
}

// natsCluster is an outbox whose stream is replicated across three servers.
type natsCluster struct {
	*outbox
	servers map[string]*testenv.NATSServer
	js      jetstream.JetStream
}

func newNATSCluster(t *testing.T, change func(*jetstream.StreamConfig)) *natsCluster {
	t.Helper()

	servers, url := testenv.NATSCluster(t, "", 3, "")
	c := &natsCluster{
		outbox:  newOutbox(t, url),
		servers: servers,
		js:      testenv.JetStream(t, url),
	}

	c.recreateStream(func(cfg *jetstream.StreamConfig) {
		cfg.Replicas = 3
		change(cfg)
	})

	return c
}

// leader returns the server that leads the stream.
func (c *natsCluster) leader() (leader *testenv.NATSServer) {
	c.tb.Helper()

	testenv.Eventually(c.tb, 2*testenv.Timeout, func() error {
		s, err := c.js.Stream(testenv.Context(c.tb, 2*time.Second), c.stream)
		if err != nil {
			return err
		}
		if info := s.CachedInfo().Cluster; info != nil && info.Leader != "" {
			leader = c.servers[info.Leader]
			return nil
		}
		return errors.New("the stream has no leader")
	})

	return leader
}

// changeLeadersDuringBursts makes the stream leader step down, die and freeze.
func (c *natsCluster) changeLeadersDuringBursts() {
	c.tb.Helper()

	random := testenv.Random(c.tb)
	nc := testenv.ConnectNATS(c.tb, c.natsURL)
	for round := range 3 * testenv.SoakFactor(c.tb) {
		c.insertTx(fmt.Sprint("burst", round), 5000)
		pause(c.tb.Context(), random.Duration(60*time.Millisecond))

		switch round % 3 {
		case 0:
			for range 3 {
				// The request fails if there is currently no leader.
				_, _ = nc.Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.stream, nil, 2*time.Second)
				pause(c.tb.Context(), random.Duration(120*time.Millisecond))
			}
		case 1:
			leader := c.leader()
			leader.Kill()
			pause(c.tb.Context(), time.Second)
			leader.Start()
		case 2:
			leader := c.leader()
			leader.Signal(syscall.SIGSTOP)
			pause(c.tb.Context(), random.Duration(6*time.Second))
			leader.Signal(syscall.SIGCONT)
		}

		c.waitConfirmed()
	}
}
