package relay

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/setup"
)

// Setup creates whichever of the tables, the publication, the stream and the slot are missing, and
// applies pending migrations. It is safe to repeat, and to call from several processes at once. If an
// existing object does not fit cfg, it changes nothing and returns an error.
//
// If an outbox has lost its slot, the rows without a receipt are published before newer ones.
//
// Creating the slot waits up to 30 seconds for open transactions that have written, including those
// of the caller. Setup does not retry a transient failure; see Config.AutoSetup.
//
// The error is an [*Error].
func Setup(ctx context.Context, cfg Config) error {
	return invoke(ctx, cfg, func(r *relay, ctx context.Context) error { return r.setup(ctx, false) })
}

func (r *relay) setup(ctx context.Context, noReplacement bool) error {
	connect := r.target.ConnectBoth
	if r.cfg.Setup.NoStream {
		connect = r.target.ConnectPostgres
	}

	conns, err := connect(ctx)
	if err != nil {
		return err
	}
	defer conns.Close()

	// Only connecting resolves the schema of an unqualified table.
	options := r.setupOptions()
	options.NoReplacement = noReplacement

	plan, err := setup.NewPlan(ctx, conns.Postgres, conns.NATS, options)
	if err != nil {
		return err
	}

	for _, finding := range plan.Findings.About(fault.ComponentSlot).Warnings() {
		r.log.Warn("setup", "code", finding.Code, "warning", finding.Message, "hint", finding.Fix)
	}

	return plan.Apply(ctx, func(action setup.Action) {
		r.log.Info("setup", "part", action.Part, "name", action.Name, "result", action.Result)

		if rows := action.Rows; rows != nil {
			r.log.Info("backfill", "chosen", rows.Chosen, "skipped", rows.Skipped)
		}
	})
}

func (r *relay) setupOptions() setup.Options {
	cfg := r.cfg.Setup

	return setup.Options{
		Outbox:  r.target.Outbox,
		Command: r.program.Command,
		Format:  r.format,
		StreamSpec: jsadmin.StreamSpec{
			Name:     r.target.Outbox.Stream,
			Subjects: cfg.StreamSubjects,
			Replicas: cfg.Replicas,
			MaxAge:   cfg.MaxAge,
			MaxBytes: cfg.MaxBytes,
		},
		NoStream: cfg.NoStream,
		NoSlot:   cfg.NoSlot,
		Backfill: cfg.backfill(),
		Failover: !cfg.NoFailover,
		Log:      r.log,
	}
}

func (c SetupConfig) backfill() setup.Backfill {
	switch c.Backfill {
	case "all":
		return setup.BackfillAll
	case "none":
		return setup.BackfillNone
	default:
		return setup.Backfill(c.BackfillWhere)
	}
}
