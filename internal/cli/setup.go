package cli

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/setup"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// setupOptions are the flags of setup, which start --setup uses too.
type setupOptions struct {
	noSlot, noStream, noFailover bool
	replicas                     int
	maxAge                       time.Duration
	maxBytes                     int64
}

func (s *setupOptions) flags() []urfave.Flag {
	return []urfave.Flag{
		boolean(&s.noSlot, "no-slot", "create no slot"),
		boolean(&s.noStream, "no-stream", "create no stream"),
		noFailoverFlag(&s.noFailover),
		option(&s.replicas, "replicas", "", "copies of the stream: 1, 3 or 5 (default: 3 where the cluster and account allow it, else 1)", between(1, 5)),
		option(&s.maxAge, "max-age", "none", "the stream drops messages older than this", orNone(duration)),
		option(&s.maxBytes, "max-bytes", "none", "the stream drops its oldest messages above this size", orNone(size)),
	}
}

func (o *options) setupCommand() *urfave.Command {
	var s setupOptions
	return o.command("setup", "create tables, publication, stream and slot",
		"Creates what is missing. It never drops and never changes what differs: then it prints the difference and exits\n"+
			"with 3. It is safe to repeat. --dry-run prints the SQL, the stream and the grants for a role with the least rights.",
		func(ctx context.Context) error { return o.setup(ctx, s) },
		append(s.flags(), o.dryRunFlag(), o.jsonFlag())...)
}

func (o *options) provision(s setupOptions) setup.Options {
	return setup.Options{
		Outbox: o.Outbox, NoStream: s.noStream, NoSlot: s.noSlot, Failover: !s.noFailover, SlotTimeout: slotTimeout,
		StreamSpec: jsadmin.StreamSpec{
			Name: o.Stream, Subjects: sink.SubjectsFor(o.Subject), Replicas: s.replicas, MaxAge: s.maxAge, MaxBytes: s.maxBytes,
		},
	}
}

// withPlan connects and runs work with what is missing.
func (o *options) withPlan(ctx context.Context, s setupOptions, work func(*setup.Plan) error) error {
	plan := func(conn *pgx.Conn, nats *jsadmin.Client) error {
		p, err := setup.NewPlan(ctx, conn, nats, o.provision(s))
		if err != nil {
			return err
		}
		return work(p)
	}
	if s.noStream {
		return o.withSQL(ctx, func(conn *pgx.Conn) error { return plan(conn, nil) })
	}
	return o.withBoth(ctx, plan)
}

func (o *options) setup(ctx context.Context, s setupOptions) error {
	return o.withPlan(ctx, s, func(plan *setup.Plan) error {
		text, err := "", plan.Fault()
		if o.dryRun {
			text = plan.Script()
		} else {
			err = plan.Apply(ctx, func(a setup.Action) { text += string(a.Part) + " " + a.Name + ": " + a.Result + "\n" })
		}
		printErr := o.print(map[string]any{
			"actions": plan.Actions, "roles": setup.RoleSQL(o.Outbox, plan.Server.Database), "findings": plan.Findings, "ok": err == nil,
		}, "%s", text)
		if printErr != nil {
			return printErr
		}
		for _, f := range plan.Findings {
			if !o.json && (err == nil || err.Error() != f.Message) {
				o.sayProblem(string(f.Level), f.Message, f.Fix)
			}
		}
		return err
	})
}
