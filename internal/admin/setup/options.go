package setup

import (
	"fmt"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// Options specify what to create.
type Options struct {
	// Outbox is stored unless it has been already.
	definition.Outbox

	// StreamSpec configures a new stream, and needs no name. Its batch settings, and Replicas if it is 0, are chosen to
	// suit the server. Its subjects default to those of the subject template.
	StreamSpec stream.Spec

	// NoStream and NoSlot omit a part from the plan, which then neither creates nor checks it.
	NoStream bool
	NoSlot   bool

	// NoReplacement leaves the slot of an outbox that has had one to a forwarder, which first makes sure that
	// this database is the one that has filled the stream. It also leaves a stream that has been deleted to recover.
	NoReplacement bool

	// Backfill applies only to the first setup of a source.
	Backfill Backfill

	// NoFailover creates a slot that is not synchronized to standby servers. It is ignored before
	// PostgreSQL 17.
	NoFailover bool

	// Grant is the exact name of a role that receives the privileges of a forwarder. It may be empty.
	Grant string

	// NATSErr is why no client could be passed to [NewPlanner], although the plan needs one.
	NATSErr error

	// DryRun means that the plan is only going to be printed.
	DryRun bool

	// IsStreamNamed means that the user has chosen the stream, which may then be shared.
	IsStreamNamed bool

	// TypedFlags are those of the user's command that a suggested one has to keep.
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
