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

func (o *Outbox) OpenStream() jetstream.Stream {
	o.TB.Helper()

	stream, err := testenv.JetStream(o.TB, o.NATSURL).Stream(o.TB.Context(), o.Stream)
	if err != nil {
		o.TB.Fatal(err)
	}
	return stream
}

func (o *Outbox) StreamConfig(js jetstream.JetStream) jetstream.StreamConfig {
	o.TB.Helper()

	s, err := js.Stream(testenv.Context(o.TB, testenv.Timeout), o.Stream)
	if err != nil {
		o.TB.Fatal(err)
	}

	return s.CachedInfo().Config
}

// UpdateStream changes the stream's configuration.
func (o *Outbox) UpdateStream(change func(*jetstream.StreamConfig)) {
	o.TB.Helper()

	js := testenv.JetStream(o.TB, o.NATSURL)
	cfg := o.StreamConfig(js)
	change(&cfg)

	if _, err := js.UpdateStream(testenv.Context(o.TB, testenv.Timeout), cfg); err != nil {
		o.TB.Fatal(err)
	}
}

// RecreateStream deletes the stream and recreates it with a modified configuration.
func (o *Outbox) RecreateStream(change func(*jetstream.StreamConfig)) {
	o.TB.Helper()

	js := testenv.JetStream(o.TB, o.NATSURL)
	cfg := o.StreamConfig(js)
	testenv.DeleteStream(o.TB, js, o.Stream)
	change(&cfg)
	testenv.Eventually(o.TB, 2*testenv.Timeout, func() error {
		ctx, cancel := context.WithTimeout(o.TB.Context(), 5*time.Second) // A leaderless cluster never responds.
		defer cancel()
		_, err := js.CreateStream(ctx, cfg)
		return err
	})
}

func (o *Outbox) Purge(options ...jetstream.StreamPurgeOpt) {
	o.TB.Helper()

	if err := o.OpenStream().Purge(o.TB.Context(), options...); err != nil {
		o.TB.Fatal(err)
	}
}

// ShortWindow sets the shortest duplicate window that nats-server accepts, so that deduplication
// cannot hide a repeated publish.
func ShortWindow(cfg *jetstream.StreamConfig) { cfg.Duplicates = 100 * time.Millisecond }

// RejectAfter makes the stream accept n messages and reject the rest.
func RejectAfter(n int64) func(*jetstream.StreamConfig) {
	return func(cfg *jetstream.StreamConfig) {
		cfg.Discard = jetstream.DiscardNew
		cfg.MaxMsgs = n
	}
}

// OnlyMode disallows the batches of every other mode.
func OnlyMode(mode sink.Mode) func(*jetstream.StreamConfig) {
	return func(cfg *jetstream.StreamConfig) {
		cfg.AllowBatchPublish = mode == sink.ModeFastBatch
		cfg.AllowAtomicPublish = mode == sink.ModeAtomicBatch
	}
}

// ExpectFetched checks that a durable consumer receives these events next. It acknowledges none.
func (o *Outbox) ExpectFetched(durable string, want []string) (messages []jetstream.Msg) {
	o.TB.Helper()

	consumer, err := o.OpenStream().Consumer(o.TB.Context(), durable)
	if err != nil {
		o.TB.Fatal(err)
	}
	batch, err := consumer.Fetch(len(want))
	if err != nil {
		o.TB.Fatal(err)
	}

	var got []string
	for message := range batch.Messages() {
		messages = append(messages, message)
		got = append(got, message.Headers().Get("Outbox-Event-Id"))
	}
	if !slices.Equal(got, want) {
		o.TB.Fatalf("the consumer received %s, want %s", Summary(got), Summary(want))
	}
	return messages
}

// RunInbox runs an inbox consumer of the outbox's stream until the test ends.
func (o *Outbox) RunInbox(cfg inbox.Config, handler inbox.Handler) {
	o.TB.Helper()

	ctx := o.TB.Context()

	pool, err := pgxpool.New(ctx, o.DatabaseURL)
	if err != nil {
		o.TB.Fatal(err)
	}
	o.TB.Cleanup(pool.Close)

	cfg.Stream = o.Stream
	cfg.Batch = 200
	cfg.Logger = slog.New(slog.NewTextHandler(o.TB.Output(), nil))

	consumer, err := inbox.New(pool, testenv.JetStream(o.TB, o.NATSURL), handler, cfg)
	if err != nil {
		o.TB.Fatal(err)
	}

	var running sync.WaitGroup
	running.Go(func() {
		if err := consumer.Run(ctx); err != nil {
			o.TB.Errorf("run consumer: %v", err)
		}
	})
	o.TB.Cleanup(running.Wait)
}

// StartForeignWriter publishes into the outbox's stream until the test ends.
func (o *Outbox) StartForeignWriter() {
	o.TB.Helper()

	js, err := jetstream.New(testenv.ConnectNATS(o.TB, o.NATSURL), jetstream.WithPublishAsyncMaxPending(16))
	if err != nil {
		o.TB.Fatal(err)
	}

	random := testenv.Random(o.TB)
	done := make(chan struct{})
	ctx := o.TB.Context()
	go func() {
		defer close(done)
		for n := 0; ctx.Err() == nil; n++ {
			// No assertion depends on these messages being stored.
			_, _ = js.PublishAsync(fmt.Sprintf("%s.foreign.%d", o.Stream, n%10), []byte("not ours"))
			Pause(ctx, random.Duration(5*time.Millisecond))
		}
	}()
	o.TB.Cleanup(func() { <-done })
}

// Answer subscribes to subject and responds to the nth message with reply(n), unless that is nil.
// It returns the subscription and a counter of received messages.
func (o *Outbox) Answer(subject string, reply func(n int64) []byte) (*nats.Subscription, *atomic.Int64) {
	o.TB.Helper()

	nc := testenv.ConnectNATS(o.TB, o.NATSURL)
	received := new(atomic.Int64)

	sub, err := nc.Subscribe(subject, func(m *nats.Msg) {
		data := reply(received.Add(1))
		if data != nil && m.Reply != "" {
			_ = m.Respond(data) // The connection may already be closed when the test finishes.
		}
	})
	if err != nil {
		o.TB.Fatal(err)
	}
	if err := nc.Flush(); err != nil {
		o.TB.Fatal(err)
	}

	return sub, received
}

// NATSUsers returns a server configuration with an admin user and the given users.
func NATSUsers(more ...string) string {
	return "authorization { users: [ {user: admin, password: admin}, " + strings.Join(more, ", ") + " ] }"
}

// HostedAccount has limits that are typical of hosted NATS.
const HostedAccount = `
no_auth_user: app
accounts {
	APP {
		users: [{user: app, password: secret}]
		limits { max_connections: 5 }
		jetstream { max_file: 100MB, max_bytes_required: true, max_ack_pending: 1000, max_consumers: 2 }
	}
}`

// ClusterURL starts a NATS cluster and returns its comma-separated URLs.
func ClusterURL(t *testing.T, version string, size int, config string) string {
	t.Helper()

	_, url := testenv.NATSCluster(t, version, size, config)
	return url
}

// NATSCluster is an outbox whose stream is replicated across three servers.
type NATSCluster struct {
	*Outbox
	Servers map[string]*testenv.NATSServer
	JS      jetstream.JetStream
}

func NewNATSCluster(t *testing.T, change func(*jetstream.StreamConfig)) *NATSCluster {
	t.Helper()

	servers, url := testenv.NATSCluster(t, "", 3, "")
	c := &NATSCluster{
		Outbox:  NewOutbox(t, url),
		Servers: servers,
		JS:      testenv.JetStream(t, url),
	}

	c.RecreateStream(func(cfg *jetstream.StreamConfig) {
		cfg.Replicas = 3
		change(cfg)
	})

	return c
}

// Leader returns the server that leads the stream.
func (c *NATSCluster) Leader() (leader *testenv.NATSServer) {
	c.TB.Helper()

	testenv.Eventually(c.TB, 2*testenv.Timeout, func() error {
		s, err := c.JS.Stream(testenv.Context(c.TB, 2*time.Second), c.Stream)
		if err != nil {
			return err
		}
		if info := s.CachedInfo().Cluster; info != nil && info.Leader != "" {
			leader = c.Servers[info.Leader]
			return nil
		}
		return errors.New("the stream has no leader")
	})

	return leader
}

// ChangeLeadersDuringBursts makes the stream leader step down, die and freeze.
func (c *NATSCluster) ChangeLeadersDuringBursts() {
	c.TB.Helper()

	random := testenv.Random(c.TB)
	nc := testenv.ConnectNATS(c.TB, c.NATSURL)
	for round := range 3 * testenv.SoakFactor(c.TB) {
		c.InsertTx(fmt.Sprint("burst", round), 5000)
		Pause(c.TB.Context(), random.Duration(60*time.Millisecond))

		switch round % 3 {
		case 0:
			for range 3 {
				// The request fails if there is currently no leader.
				_, _ = nc.Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.Stream, nil, 2*time.Second)
				Pause(c.TB.Context(), random.Duration(120*time.Millisecond))
			}
		case 1:
			leader := c.Leader()
			leader.Kill()
			Pause(c.TB.Context(), time.Second)
			leader.Start()
		case 2:
			leader := c.Leader()
			leader.Signal(syscall.SIGSTOP)
			Pause(c.TB.Context(), random.Duration(6*time.Second))
			leader.Signal(syscall.SIGCONT)
		}

		c.WaitConfirmed()
	}
}

func (o *Outbox) DeleteMessages(sequences ...uint64) {
	o.TB.Helper()

	stream := o.OpenStream()

	for _, sequence := range sequences {
		if err := stream.DeleteMsg(o.TB.Context(), sequence); err != nil {
			o.TB.Fatal(err)
		}
	}
}

// Consume acknowledges the first events of a work queue.
func (o *Outbox) Consume(ids []string) {
	o.TB.Helper()

	if _, err := o.OpenStream().CreateConsumer(o.TB.Context(), jetstream.ConsumerConfig{Durable: "worker"}); err != nil {
		o.TB.Fatal(err)
	}

	for _, message := range o.ExpectFetched("worker", ids) {
		if err := message.DoubleAck(o.TB.Context()); err != nil {
			o.TB.Fatal(err)
		}
	}
}
