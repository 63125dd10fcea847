package relay

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/app"
)

// Setup creates whichever of the tables, the publication, the stream, the definition and the slot are
// missing, and applies pending migrations. It is safe to repeat, and to call from several processes at
// once. If an existing object does not fit cfg, it changes nothing and returns an error. That includes a
// stored definition, which only outbox-cdc setup --update changes.
//
// If an outbox has lost its slot, the rows without a receipt are published before newer ones.
//
// Creating the slot waits up to 30 seconds for open transactions that have written, including those
// of the caller. Setup does not retry a transient failure; see Config.AutoSetup.
//
// The error is an [*Error].
func Setup(ctx context.Context, cfg Config) error {
	return cfg.withApp(func(a *app.App) error {
		opts, err := cfg.Setup.options()
		if err != nil {
			return err
		}

		return a.SetUpAndLog(ctx, opts)
	})
}
