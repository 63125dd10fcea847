package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file creates the outbox of a test, and has the options that change how it is set up.

// Outbox is the main fixture: an outbox table with its slot and stream.
type Outbox struct {
	TB     testing.TB
	Slot   string
	Stream string
	Table  string // Quoted as in SQL.

	// The test itself connects to these URLs.
	DatabaseURL string
	NATSURL     string

	// Commands connect to these URLs, which may name a proxy or another user.
	ForwarderDatabaseURL string
	ForwarderNATSURL     string

	// Definition has the flags that setup gets in addition to the table, the stream and a subject.
	Definition []string

	// These flags and environment variables are added to every command.
	Flags []string
	Env   []string
}

// NewOutbox creates a database on the shared PostgreSQL server and runs setup. Options are applied
// first, so they may create the table.
func NewOutbox(tb testing.TB, natsURL string, options ...func(*Outbox)) *Outbox {
	tb.Helper()
	return NewOutboxOn(tb, testenv.Postgres(tb), natsURL, options...)
}

func NewOutboxOn(tb testing.TB, cluster *testenv.Cluster, natsURL string, options ...func(*Outbox)) *Outbox {
	tb.Helper()

	o := &Outbox{
		TB:          tb,
		DatabaseURL: cluster.NewDatabase(tb),
		NATSURL:     natsURL,
		Slot:        testenv.UniqueName("ob"),
		Stream:      testenv.UniqueName("OB"),
		Table:       "public.outbox",
	}

	for _, option := range options {
		option(o)
	}

	o.BypassProxies()
	o.Run("setup").WaitExit(0, testenv.Timeout)
	return o
}

func NewDocumentedOutbox(t *testing.T) *Outbox {
	t.Helper()

	server := testenv.CopyPostgres(t, nil)
	return NewOutboxOn(t, server, testenv.NATS(t).URL(), AsDocumented)
}

// NewUninstalledOutbox returns an empty database with the default names. It requires a dedicated server.
func NewUninstalledOutbox(t *testing.T, server *testenv.Cluster) *Outbox {
	t.Helper()

	o := &Outbox{TB: t, DatabaseURL: server.NewDatabase(t), NATSURL: testenv.NATS(t).URL(), Table: "public.outbox"}
	AsDocumented(o)
	o.BypassProxies()

	return o
}

// Sibling sets up another outbox in the same database. An option must give it another table, or make it a shard.
func (o *Outbox) Sibling(options ...func(*Outbox)) *Outbox {
	o.TB.Helper()

	other := o.PlannedSibling(options...)
	other.Run("setup").WaitExit(ExitOK, testenv.Timeout)

	return other
}

func (o *Outbox) PlannedSibling(options ...func(*Outbox)) *Outbox {
	other := *o
	other.Slot = testenv.UniqueName("ob")
	other.Stream = testenv.UniqueName("OB")
	other.Definition = nil

	for _, option := range options {
		option(&other)
	}

	return &other
}

// DefinedWith adds flags to setup, and to no other command.
func DefinedWith(flags ...string) func(*Outbox) {
	return func(o *Outbox) { o.Definition = append(o.Definition, flags...) }
}

func InTable(name string) func(*Outbox) {
	return func(o *Outbox) { o.Table = name }
}

// WithTable creates the outbox table with custom statements.
func WithTable(statements ...string) func(*Outbox) {
	return func(o *Outbox) { o.Exec(statements...) }
}

// LooseTable creates an outbox with text IDs whose only constraint is that they are unique.
func LooseTable(payloadType string) func(*Outbox) {
	return WithTable(`CREATE TABLE outbox (
		id bigserial, event_id text UNIQUE, aggregate_type text DEFAULT 'order', event_type text DEFAULT 'placed',
		topic text, headers jsonb, payload ` + payloadType + `)`)
}

const CreateSerialTableSQL = `
	CREATE TABLE outbox (
		event_id          bigserial PRIMARY KEY,
		aggregate_type    text,
		aggregate_id      text,
		aggregate_version bigint,
		event_type        text,
		payload           jsonb
	)`

func WithMaxBytes(size string) func(*Outbox) {
	return func(o *Outbox) { o.Env = append(o.Env, "OUTBOX_CDC_MAX_BYTES="+size) }
}

// AsDocumented gives an outbox the default names. It requires dedicated servers.
func AsDocumented(o *Outbox) {
	o.Slot = "outbox"
	o.Stream = "OUTBOX"
}

// Update changes the definition.
func (o *Outbox) Update(flags ...string) {
	o.TB.Helper()
	o.Run(append([]string{"setup", "--update"}, flags...)...).WaitExit(ExitOK, testenv.Timeout)
}

// UseProxies routes subsequent commands through a proxy to each server.
func (o *Outbox) UseProxies() (postgres, nats *testenv.Proxy) {
	o.TB.Helper()

	postgres = testenv.NewProxy(o.TB, testenv.AddressOf(o.TB, o.DatabaseURL))
	o.ForwarderDatabaseURL = postgres.URL(o.DatabaseURL)

	nats = testenv.NewProxy(o.TB, testenv.AddressOf(o.TB, o.NATSURL))
	o.ForwarderNATSURL = nats.URL(o.NATSURL)

	return postgres, nats
}

// BypassProxies makes subsequent commands connect without proxies.
func (o *Outbox) BypassProxies() {
	o.ForwarderDatabaseURL = o.DatabaseURL
	o.ForwarderNATSURL = o.NATSURL
}

// InEncoding moves the outbox to a new database with an encoding.
func InEncoding(encoding string) func(*Outbox) {
	return func(o *Outbox) {
		o.DatabaseURL = testenv.Postgres(o.TB).NewDatabase(o.TB, "ENCODING '"+encoding+"' LOCALE 'C' TEMPLATE template0")
	}
}
