//go:build soak

package soak

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// chain is a system with producers and consumers. Both keep a record of their events, because the
// outbox table is pruned.
type chain struct {
	*e2e.System
	forwarders *service
	consumers  *service

	// monitorURL is the base URL of the monitoring endpoints of nats-server.
	monitorURL string
}

// service is a program that runs as two processes. A consumer is a node too: it has proxies, and
// serves metrics like a forwarder.
type service struct {
	name   string
	steady *e2e.Node // Lives through the whole test, so that a leak accumulates.
	mortal *e2e.Node // Is killed and restarted.
	start  func(*e2e.Node)
}

func (s *service) nodes() []*e2e.Node { return []*e2e.Node{s.steady, s.mortal} }

// The table handled has no unique constraint, so that it reveals an event that is handled twice.
const createRecordsSQL = `
	CREATE TABLE produced (
		event_id     uuid PRIMARY KEY,
		aggregate_id text NOT NULL,
		version      bigint NOT NULL,
		produced_at  timestamptz NOT NULL DEFAULT clock_timestamp());
	CREATE INDEX ON produced (produced_at);

	CREATE TABLE handled (
		id             bigint GENERATED ALWAYS AS IDENTITY,
		consumer       text NOT NULL,
		event_id       uuid NOT NULL,
		is_republished boolean NOT NULL,
		handled_at     timestamptz NOT NULL DEFAULT clock_timestamp());
	CREATE INDEX ON handled (event_id)`

// consumerNames are those of the inbox consumers in soakconsumer.
var consumerNames = []string{"ordered", "unordered"}

func newChain(t *testing.T) *chain {
	t.Helper()

	consumerPath := filepath.Join(t.TempDir(), "soakconsumer")
	if out, err := testenv.Go("build", "-o", consumerPath, "../../soakconsumer").CombinedOutput(); err != nil {
		t.Fatalf("build soakconsumer: %v\n%s", err, out)
	}

	// A crash resets the statistics that trigger autovacuum, so it must run well between two crashes.
	settings := map[string]string{"autovacuum_naptime": "10s"}
	monitorAddress := e2e.FreeAddress(t)

	c := &chain{
		System: &e2e.System{
			Cluster: testenv.CopyPostgres(t, settings),
			Server:  testenv.NATS(t, fmt.Sprintf("http: %q", monitorAddress)),
		},
		monitorURL: "http://" + monitorAddress,
	}

	c.Outbox = e2e.NewOutboxOn(t, c.Cluster, c.Server.URL())
	c.UpdateStream(e2e.ShortWindow)
	c.Run("migrate", "up", "--inbox").WaitExit(e2e.ExitOK, testenv.Timeout)
	c.Exec(createRecordsSQL)

	c.forwarders = c.newService("forwarder", c.startForwarder)
	c.consumers = c.newService("consumer", func(n *e2e.Node) { c.startConsumerProcess(n, consumerPath) })
	c.handOver(c.forwarders.mortal, c.forwarders.steady)

	return c
}

func (c *chain) newService(name string, start func(*e2e.Node)) *service {
	s := &service{name: name, steady: new(e2e.Node), mortal: new(e2e.Node), start: start}

	for _, n := range s.nodes() {
		n.Postgres = testenv.NewProxy(c.TB, testenv.AddressOf(c.TB, c.DatabaseURL))
		n.NATS = testenv.NewProxy(c.TB, testenv.AddressOf(c.TB, c.NATSURL))
		start(n)
	}

	return s
}

func (c *chain) startForwarder(n *e2e.Node) {
	c.ForwarderDatabaseURL = n.Postgres.URL(c.DatabaseURL)
	c.ForwarderNATSURL = n.NATS.URL(c.NATSURL)
	defer c.BypassProxies()

	n.Forwarder = c.Start("--retention", soakRetention.String())
}

func (c *chain) startConsumerProcess(n *e2e.Node, path string) {
	address := e2e.FreeAddress(c.TB)
	program := testenv.Run(c.TB, path,
		"-database-url", n.Postgres.URL(c.DatabaseURL),
		"-nats-url", n.NATS.URL(c.NATSURL),
		"-stream", c.Stream,
		"-http", address)

	n.Forwarder = &e2e.Forwarder{Program: program, TB: c.TB, URL: "http://" + address}
}

// startProducers commits about 150 events per second until stop is called.
func (c *chain) startProducers() (stop func()) {
	const producers = 3

	pool, err := pgxpool.New(c.TB.Context(), c.DatabaseURL)
	if err != nil {
		c.TB.Fatal(err)
	}

	ctx, cancel := context.WithCancel(c.TB.Context())

	var running sync.WaitGroup
	for id := range producers {
		random := testenv.Random(c.TB)
		running.Go(func() { produce(ctx, random, pool, id) })
	}

	stop = func() {
		cancel()
		running.Wait()
		pool.Close()
	}
	c.TB.Cleanup(stop)

	return stop
}

type producedEvent struct {
	aggregateID string
	version     int64
	payload     string
}

// produce writes to ten aggregates of its own until ctx is canceled. Their versions only increase.
func produce(ctx context.Context, random testenv.Generator, pool *pgxpool.Pool, id int) {
	var version int64

	// The size of the tables follows the rate, so a slow transaction must not delay the schedule.
	nextAt := time.Now()

	for ctx.Err() == nil {
		events := make([]producedEvent, 1+random.IntN(5))
		for i := range events {
			version++
			events[i] = producedEvent{
				aggregateID: fmt.Sprintf("%d-%d", id, random.IntN(10)),
				version:     version,
				payload:     strings.Repeat("x", random.IntN(400)),
			}
		}

		// Faults make transactions fail, and the table produced shows which have committed. A
		// canceled one could still commit after the test has read that table.
		_ = appendEvents(context.WithoutCancel(ctx), random, pool, events)

		nextAt = nextAt.Add(random.Duration(100 * time.Millisecond))
		e2e.Pause(ctx, time.Until(nextAt))
	}
}

// appendEvents appends and records events in one transaction, which it sometimes rolls back.
func appendEvents(ctx context.Context, random testenv.Generator, pool *pgxpool.Pool, events []producedEvent) error {
	const appendSQL = `
		INSERT INTO produced (event_id, aggregate_id, version)
		VALUES (outbox_append('order', $1, 'changed', to_jsonb($3::text), aggregate_version => $2), $1, $2)`

	return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		for _, event := range events {
			if _, err := tx.Exec(ctx, appendSQL, event.aggregateID, event.version, event.payload); err != nil {
				return err
			}
		}

		if random.IntN(8) == 0 {
			return tx.Rollback(ctx)
		}

		return nil
	})
}

// waitFlowing waits until each consumer has handled an event that is produced from now on.
func (c *chain) waitFlowing() {
	c.TB.Helper()

	const activeConsumersSQL = `
		SELECT DISTINCT consumer
		FROM produced
		JOIN handled USING (event_id)
		WHERE produced_at > $1::text::timestamptz
		ORDER BY consumer`

	const throughputSQL = `
		SELECT format('%s: %s', consumer, count(*))
		FROM handled
		WHERE handled_at > $1::text::timestamptz
		GROUP BY consumer
		UNION ALL
		SELECT format('of %s produced', count(*))
		FROM produced
		WHERE produced_at > $1::text::timestamptz`

	since := c.Value("SELECT now()::text")

	// This tells a consumer that is stuck from one that is merely too slow for the producers.
	defer func() {
		if c.TB.Failed() {
			c.TB.Logf("events handled while waiting: %v", c.Query(throughputSQL, since))
		}
	}()

	testenv.Eventually(c.TB, recoveryTimeout, func() error {
		for _, n := range slices.Concat(c.forwarders.nodes(), c.consumers.nodes()) {
			if n.Exited() {
				c.TB.Fatalf("a process has exited:\n%s", n.Stderr())
			}
		}

		if active := c.Query(activeConsumersSQL, since); !slices.Equal(active, consumerNames) {
			// The query is expensive, and must not take the processor from a consumer that is catching up.
			e2e.Pause(c.TB.Context(), time.Second)

			return fmt.Errorf("new events were handled by %v, want %v", active, consumerNames)
		}
		return nil
	})
}

// These statements take the name of a consumer, and return event IDs.
const (
	unhandledSQL = `
		SELECT event_id FROM produced
		EXCEPT
		SELECT event_id FROM handled WHERE consumer = $1`

	// surplusSQL finds events that were handled twice, or although they were rolled back.
	surplusSQL = `
		SELECT event_id FROM handled WHERE consumer = $1
		EXCEPT ALL
		SELECT event_id FROM produced`

	// outOfOrderSQL ignores the events of a gap, which are documented to arrive late.
	outOfOrderSQL = `
		SELECT event_id
		FROM (SELECT event_id, version, lag(version) OVER (PARTITION BY aggregate_id ORDER BY id) AS previous
		      FROM handled
		      JOIN produced USING (event_id)
		      WHERE consumer = $1 AND NOT is_republished) history
		WHERE version < previous`
)

const handlingSummarySQL = `
	SELECT format('%s handled, %s of them recovered from the table; median delay %s, longest %s',
	              count(*), count(*) FILTER (WHERE is_republished),
	              percentile_disc(0.5) WITHIN GROUP (ORDER BY handled_at - produced_at), max(handled_at - produced_at))
	FROM handled
	JOIN produced USING (event_id)
	WHERE consumer = $1`

// expectEachEventOnce checks that every committed event, and no other, is in the stream once and has
// been handled once by each consumer. The producers must have stopped.
func (c *chain) expectEachEventOnce() {
	c.TB.Helper()

	produced := c.Query("SELECT event_id FROM produced ORDER BY event_id")
	c.TB.Logf("%d events committed", len(produced))

	for _, name := range consumerNames {
		testenv.Eventually(c.TB, recoveryTimeout, func() error {
			if lost := c.Query(unhandledSQL, name); len(lost) > 0 {
				return fmt.Errorf("consumer %s has not handled %s", name, e2e.Summary(lost))
			}
			return nil
		})

		c.TB.Logf("consumer %s: %s", name, c.Value(handlingSummarySQL, name))

		if surplus := c.Query(surplusSQL, name); len(surplus) > 0 {
			c.TB.Errorf("consumer %s has handled %s too often", name, e2e.Summary(surplus))
		}
	}

	if late := c.Query(outOfOrderSQL, "ordered"); len(late) > 0 {
		c.TB.Errorf("the ordered consumer has handled %s out of order", e2e.Summary(late))
	}

	c.WaitConfirmed()

	isReplayed := func(m testenv.Message) bool { return m.Header.Get("Outbox-Republished") == "replay" }
	originals := slices.DeleteFunc(testenv.DumpHeaders(c.TB, c.NATSURL, c.Stream), isReplayed)

	stored := slices.Sorted(slices.Values(testenv.MessageIDs(originals)))
	if !slices.Equal(stored, produced) {
		c.TB.Errorf("stream holds %s, want %s", e2e.Summary(stored), e2e.Summary(produced))
	}
}
