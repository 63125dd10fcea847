package e2e

import (
	"os"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file creates the outbox of a test, and has the options that change how it is set up.

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// outbox is the main fixture: an outbox table with its slot and stream.
type outbox struct {
	tb     testing.TB
	slot   string
	stream string
	table  string // Quoted as in SQL.

	// The test itself connects to these URLs.
	databaseURL string
	natsURL     string

	// Commands connect to these URLs, which may name a proxy or another user.
	forwarderDatabaseURL string
	forwarderNATSURL     string

	// definition has the flags that setup gets in addition to the table, the stream and a subject.
	definition []string

	// These flags and environment variables are added to every command.
	flags []string
	env   []string
}

// newOutbox creates a database on the shared PostgreSQL server and runs setup. Options are applied
// first, so they may create the table.
func newOutbox(tb testing.TB, natsURL string, options ...func(*outbox)) *outbox {
	tb.Helper()
	return newOutboxOn(tb, testenv.Postgres(tb), natsURL, options...)
}

func newOutboxOn(tb testing.TB, cluster *testenv.Cluster, natsURL string, options ...func(*outbox)) *outbox {
	tb.Helper()

	o := &outbox{
		tb:          tb,
		databaseURL: cluster.NewDatabase(tb),
		natsURL:     natsURL,
		slot:        testenv.UniqueName("ob"),
		stream:      testenv.UniqueName("OB"),
		table:       "public.outbox",
	}

	for _, option := range options {
		option(o)
	}

	o.bypassProxies()
	o.run("setup").WaitExit(0, testenv.Timeout)
	return o
}

func newDocumentedOutbox(t *testing.T) *outbox {
	t.Helper()

	server := testenv.CopyPostgres(t, nil)
	return newOutboxOn(t, server, testenv.NATS(t).URL(), asDocumented)
}

// newUninstalledOutbox returns an empty database with the default names. It requires a dedicated server.
func newUninstalledOutbox(t *testing.T, server *testenv.Cluster) *outbox {
	t.Helper()

	o := &outbox{tb: t, databaseURL: server.NewDatabase(t), natsURL: testenv.NATS(t).URL(), table: "public.outbox"}
	asDocumented(o)
	o.bypassProxies()

	return o
}

// sibling sets up another outbox in the same database. An option must give it another table, or make it a shard.
func (o *outbox) sibling(options ...func(*outbox)) *outbox {
	o.tb.Helper()

	other := o.plannedSibling(options...)
	other.run("setup").WaitExit(exitOK, testenv.Timeout)

	return other
}

func (o *outbox) plannedSibling(options ...func(*outbox)) *outbox {
	other := *o
	other.slot = testenv.UniqueName("ob")
	other.stream = testenv.UniqueName("OB")
	other.definition = nil

	for _, option := range options {
		option(&other)
	}

	return &other
}

// definedWith adds flags to setup, and to no other command.
func definedWith(flags ...string) func(*outbox) {
	return func(o *outbox) { o.definition = append(o.definition, flags...) }
}

func inTable(name string) func(*outbox) {
	return func(o *outbox) { o.table = name }
}

// withTable creates the outbox table with custom statements.
func withTable(statements ...string) func(*outbox) {
	return func(o *outbox) { o.exec(statements...) }
}

// looseTable creates an outbox with text IDs whose only constraint is that they are unique.
func looseTable(payloadType string) func(*outbox) {
	return withTable(`CREATE TABLE outbox (
		id bigserial, event_id text UNIQUE, aggregate_type text DEFAULT 'order', event_type text DEFAULT 'placed',
		topic text, headers jsonb, payload ` + payloadType + `)`)
}

const createSerialTableSQL = `
	CREATE TABLE outbox (
		event_id          bigserial PRIMARY KEY,
		aggregate_type    text,
		aggregate_id      text,
		aggregate_version bigint,
		event_type        text,
		payload           jsonb
	)`

func withMaxBytes(size string) func(*outbox) {
	return func(o *outbox) { o.env = append(o.env, "OUTBOX_CDC_MAX_BYTES="+size) }
}

// asDocumented gives an outbox the default names. It requires dedicated servers.
func asDocumented(o *outbox) {
	o.slot = "outbox"
	o.stream = "OUTBOX"
}

// update changes the definition.
func (o *outbox) update(flags ...string) {
	o.tb.Helper()
	o.run(append([]string{"setup", "--update"}, flags...)...).WaitExit(exitOK, testenv.Timeout)
}

// useProxies routes subsequent commands through a proxy to each server.
func (o *outbox) useProxies() (postgres, nats *testenv.Proxy) {
	o.tb.Helper()

	postgres = testenv.NewProxy(o.tb, testenv.AddressOf(o.tb, o.databaseURL))
	o.forwarderDatabaseURL = postgres.URL(o.databaseURL)

	nats = testenv.NewProxy(o.tb, testenv.AddressOf(o.tb, o.natsURL))
	o.forwarderNATSURL = nats.URL(o.natsURL)

	return postgres, nats
}

// bypassProxies makes subsequent commands connect without proxies.
func (o *outbox) bypassProxies() {
	o.forwarderDatabaseURL = o.databaseURL
	o.forwarderNATSURL = o.natsURL
}
