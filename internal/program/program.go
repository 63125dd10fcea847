package program

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Settings supplement a relay.Config. Their presence also makes package relay leave errors and log
// records in terms of flags.
type Settings struct {
	// Postgres and NATS replace the connection settings. They may reload the configuration file and
	// the nats context, or dial through the proxies of a drill.
	Postgres pg.Config
	NATS     sink.ClientConfig

	// Command is the command line, which a suggested fix repeats.
	Command config.Command

	// CompleteHint adds the user's flags to a command on the status page.
	CompleteHint func(string) string

	// Version and Revision identify the build.
	Version  string
	Revision string

	// StartupAttrs are added to the first log record.
	StartupAttrs []any
}

type contextKey struct{}

// NewContext returns a context that carries the settings.
func NewContext(ctx context.Context, settings Settings) context.Context {
	return context.WithValue(ctx, contextKey{}, settings)
}

// FromContext returns the settings in ctx, and whether it has any.
func FromContext(ctx context.Context) (Settings, bool) {
	settings, ok := ctx.Value(contextKey{}).(Settings)

	return settings, ok
}
