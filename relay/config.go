package relay

import (
	"context"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"
)

// Format is the format of a message.
type Format string

const (
	// FormatEnvelope is a JSON object with the event's attributes and its payload.
	FormatEnvelope Format = "envelope"

	// FormatPayload is the bytes of the payload column, with the attributes in headers.
	FormatPayload Format = "payload"

	// FormatCloudEvents is CloudEvents in binary mode.
	FormatCloudEvents Format = "cloudevents"
)

// PayloadType says what a payload column of a text type holds.
type PayloadType string

// A text column holds either plain text or JSON.
const (
	PayloadText PayloadType = "text"
	PayloadJSON PayloadType = "json"
)

// Backfill says which of a table's existing rows the first setup publishes.
type Backfill string

// The backfills that need no condition.
const (
	BackfillAll  Backfill = "all"
	BackfillNone Backfill = "none"
)

// Config specifies an outbox, its servers, and how its events are forwarded. Only DatabaseURL and
// NATSURL are required. Errors and logs name a field by its flag in the outbox-cdc program, which has
// the same default.
//
// The fields from Table to Source are the definition, which the first [Setup] stores. From then on, a field
// that is set is an assertion: if it differs, Setup and [Run] fail with [ErrInvalidConfig]. One that is not
// set asserts nothing, so leave out those that outbox-cdc setup --update is to change.
type Config struct {
	// DatabaseURL is a PostgreSQL connection string in URL or keyword/value format. It must lead to
	// the server directly, not through a pooler, and its role must be allowed to replicate. Of
	// several hosts, the one that accepts writes is chosen. The PG* environment variables supply
	// whatever it omits. Required.
	DatabaseURL string // --database-url

	// DatabasePassword returns the password for a new connection, such as a short-lived IAM token. It
	// is called before every connection, possibly concurrently, and must return when ctx is done.
	// An error counts as a transient failure and is logged, so it must not contain a secret. By
	// default, and if the result is empty, the password is that of DatabaseURL.
	DatabasePassword func(ctx context.Context) (string, error)

	// NATSURL is a comma-separated list of NATS servers. It may contain a token, or a user and a
	// password. If neither it nor NATS gives a login, the environment variables NATS_USER,
	// NATS_PASSWORD, NATS_TOKEN, NATS_CREDS and NATS_NKEY do. Required.
	NATSURL string // --nats-url

	// NATS has further settings for the connection to NATS.
	NATS NATSConfig

	// Slot is the name of the outbox and of its replication slot. Of the relays that share it, one
	// leads. Defaults to "outbox", whatever other outboxes the database has.
	Slot string // --slot

	// StateSchema is the schema of the definition, the receipts and the dead letters. Defaults to
	// "outbox_cdc".
	StateSchema string // --state-schema

	// Table is the outbox table in SQL syntax. An unqualified name is resolved through the
	// search_path. Defaults to "public.outbox".
	Table string // --table

	// Columns maps the fields of an event to the columns of an existing table, as in
	// "event_id=id,aggregate_type=kind". The preset "debezium" may precede the pairs. By default,
	// each field has the column of the same name.
	Columns string // --columns

	// PayloadType defaults to [PayloadJSON] with the preset "debezium", and to [PayloadText] otherwise.
	PayloadType PayloadType // --payload-type

	// TimeZone names the time zone of an occurred_at column of type timestamp, such as "UTC".
	TimeZone string // --time-zone

	// TimeUnit is that of a numeric occurred_at column, which counts from 1970: [time.Second],
	// [time.Millisecond] or [time.Microsecond].
	TimeUnit time.Duration // --time-unit

	// Publication is the name of the publication. Defaults to Slot.
	Publication string // --publication

	// Stream is the name of the JetStream stream, which preferably has no other publishers. Defaults
	// to Slot in upper case.
	Stream string // --stream

	// Subject is the template for the subject of a message, with mapped columns in braces. Defaults
	// to Slot followed by ".{aggregate_type}.{event_type}".
	Subject string // --subject

	// Format defaults to [FormatEnvelope].
	Format Format // --format

	// Source is the name of this outbox in the stream. Defaults to Slot.
	Source string // --source

	// MaxRate limits the events per second. Defaults to no limit.
	MaxRate float64 // --rate

	// MaxInFlight limits the number of unacknowledged events, to at most 65536. Defaults to 4096.
	MaxInFlight int // --max-in-flight

	// MaxInFlightBytes limits the size of the decoded events in memory. Defaults to 32 MiB.
	MaxInFlightBytes int64 // --max-in-flight-bytes

	// AckTimeout is how long a publish waits for its acknowledgement. Defaults to 5 seconds.
	AckTimeout time.Duration // --ack-timeout

	// ShutdownTimeout is how long [Run] waits for the events in flight after its context is canceled.
	// Defaults to 10 seconds.
	ShutdownTimeout time.Duration // --shutdown-timeout

	// Retention makes the leader periodically delete rows that were delivered longer ago than this. By
	// default, no row is deleted. If outbox-cdc setup has stored an archive, each row is copied there first.
	Retention time.Duration // --retention

	// AutoSetup makes [Run] begin with [Setup], and retry it while a server is unreachable.
	AutoSetup bool // --setup

	// DisableRecovery turns off automatic repairs, so that an operator has to run outbox-cdc recover. By
	// default, [Run] replaces a slot that is missing or unusable. If the slot has skipped rows, for
	// example because someone has advanced it, Run also publishes those rows from the table.
	DisableRecovery bool // --recover=false

	// DisableStandbyWait publishes an event without waiting for the synchronous standby servers to have its
	// commit, so a failover can orphan it. Delivery then stops while synchronous_standby_names matches the
	// forwarder, as '*' does. By default, [Run] waits, which needs the privileges of pg_read_all_stats.
	DisableStandbyWait bool // --wait-for-standby=false

	// AcceptNewCluster allows a stream that was filled under another system identifier. Set it after
	// a major upgrade of PostgreSQL.
	AcceptNewCluster bool // --accept-new-cluster

	// Setup specifies what [Setup] creates.
	Setup SetupConfig

	// Logger receives changes of state and problems, but never payloads or credentials. Defaults to
	// [slog.Default].
	Logger *slog.Logger

	// Registerer has the outbox_cdc_* metrics until [Run] returns. Their label outbox is the name of the
	// slot. Relays that share both a registry and that name need different values of the label namespace,
	// which [prometheus.WrapRegistererWith] adds. By default, no metrics are registered.
	Registerer prometheus.Registerer

	// TracerProvider records a span for each published event. By default, none is recorded.
	TracerProvider trace.TracerProvider

	// Handler serves the status page and health checks of this relay until [Run] returns. By
	// default, they are not served.
	Handler *Handler
}

// NATSConfig has the optional settings for the connection to NATS. Files are read again for each
// connection, so they can be rotated.
type NATSConfig struct {
	// CredsFile is the path of a credentials file with a user JWT and its seed.
	CredsFile string // --nats-creds

	// NKeyFile is the path of a file with an NKey seed.
	NKeyFile string // --nats-nkey

	// CAFile is the path of a PEM file with the trusted root certificates. Defaults to the system's.
	CAFile string // --nats-ca

	// CertFile and KeyFile are the paths of the PEM files of a client certificate.
	CertFile string // --nats-cert
	KeyFile  string // --nats-key

	// TLSFirst starts the TLS handshake before the server's INFO, as handshake_first requires.
	TLSFirst bool // tls_first in a --nats-context

	// InboxPrefix is the prefix of reply subjects. Defaults to "_INBOX".
	InboxPrefix string // inbox_prefix in a --nats-context

	// Domain is the JetStream domain. Defaults to that of the connected server.
	Domain string // jetstream_domain in a --nats-context
}

// SetupConfig has the optional settings for what [Setup] creates. It never changes an existing
// stream or slot.
type SetupConfig struct {
	// Backfill says whether the first setup of a table that has rows publishes all or none of
	// them. The others count as delivered. There is no default: such a table requires Backfill or
	// BackfillWhere. Later setups keep the first choice.
	Backfill Backfill // --backfill

	// BackfillWhere is an SQL condition, such as "sent_at IS NULL", that chooses the rows to publish
	// instead of Backfill.
	BackfillWhere string // --backfill-where

	// StreamSubjects are the subjects of the stream. Defaults to those that Config.Subject can produce.
	StreamSubjects []string // --stream-subjects

	// Replicas is the number of stream replicas, at most 5. Defaults to 3 if the cluster and the
	// account allow it, and to 1 otherwise.
	Replicas int // --replicas

	// MaxAge and MaxBytes let the stream discard its oldest messages. Both default to no limit.
	MaxAge   time.Duration // --max-age
	MaxBytes int64         // --max-bytes

	// NoStream and NoSlot leave the stream or the slot to be created by other means.
	NoStream bool // --no-stream
	NoSlot   bool // --no-slot

	// NoFailover keeps the slot from being synchronized to standby servers, which is the default on
	// PostgreSQL 17 and later. It also applies to a slot that [Run] replaces.
	NoFailover bool // --no-failover
}
