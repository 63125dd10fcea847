package setup

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// Options specify what to create.
type Options struct {
	// Outbox names the table, slot and stream. The first setup stores it in PostgreSQL as the definition.
	definition.Outbox

	// StreamSpec configures a new stream, and needs no name. Its batch settings, and Replicas if it is 0, are chosen to
	// suit the server. Its subjects default to those of the subject template.
	StreamSpec stream.Spec

	// NoStream and NoSlot omit a part from the plan, which then neither creates nor checks it.
	NoStream bool
	NoSlot   bool

	// NoReplacement keeps setup from recreating a slot or a stream that the outbox has lost. The slot is
	// left to a forwarder, which first rules out that the database was restored from a backup. The stream
	// is left to the recover command.
	NoReplacement bool

	// Backfill chooses which existing rows are published. Only the first setup of an outbox uses it.
	Backfill Backfill

	// NoFailover creates a slot that is not synchronized to standby servers. It is ignored before
	// PostgreSQL 17.
	NoFailover bool

	// Grant is the exact name of a role that receives the privileges of a forwarder. It may be empty.
	Grant string

	// NATSErr is the error of a failed attempt to connect to NATS. The plan reports it together with the
	// problems in PostgreSQL.
	NATSErr error

	// DryRun means that the plan is only going to be printed.
	DryRun bool

	// IsStreamNamed means that the user has passed --stream. Only then may a new outbox join a stream that
	// has another publisher.
	IsStreamNamed bool

	// TypedFlags are flags that the user has typed. If setup fails and suggests a corrected command, that
	// command repeats them.
	TypedFlags []definition.Flag

	// SlotTimeout is how long creating the slot may wait for open transactions. Defaults to 30s.
	SlotTimeout time.Duration

	// Log, if not nil, receives progress reports.
	Log *slog.Logger
}

// Validate checks the options that describe a new stream.
func (o Options) Validate() error {
	const maxReplicas = 5

	switch spec := o.StreamSpec; {
	case spec.Replicas < 0 || spec.Replicas > maxReplicas:
		return fault.NewUsage(fmt.Sprintf("--replicas must be from 1 to %d", maxReplicas), "outbox-cdc setup --help")
	case spec.MaxAge < 0 || spec.MaxBytes < 0:
		return fault.NewUsage("--max-age and --max-bytes must not be negative", "outbox-cdc setup --help")
	default:
		return nil
	}
}

// streamSubjects returns the subjects of a new stream, or none if the options do not determine them.
func (o Options) streamSubjects() []string {
	if len(o.StreamSpec.Subjects) > 0 {
		return o.StreamSpec.Subjects
	}

	return rules.DefaultSubjects(o.Subject)
}
