package app

import (
	"context"
	"slices"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// SetUp plans a setup and, unless opts.DryRun is set, applies it. It supplies opts.Outbox, IsStreamNamed and Log,
// and calls report after each part; without report, it only plans. The plan is nil only if none could be made.
func (a *App) SetUp(ctx context.Context, opts setup.Options, report func(setup.Action)) (*setup.Plan, error) {
	if err := opts.Validate(); err != nil {
		return nil, err
	}

	needs := Needs{load: a.selector.loadOrPropose(ifMissing), trustedOwner: true}

	return Run(ctx, a, needs, func(op *Operation) (*setup.Plan, error) {
		// A failure to connect becomes a finding of the plan, so that it does not hide those about PostgreSQL.
		if !opts.NoStream {
			if op.nats, opts.NATSErr = a.dialNATS(ctx); opts.NATSErr == nil {
				defer op.nats.Close()
			}
		}

		opts.Outbox = op.Outbox
		opts.IsStreamNamed = a.cfg.Request.Stream != ""
		opts.Log = a.cfg.Log

		planner, err := setup.NewPlanner(ctx, op.Conn, op.nats, opts)
		if err != nil {
			return nil, err
		}

		if opts.DryRun || report == nil {
			return planner.Plan, planner.Plan.Fault()
		}

		return planner.Plan, planner.Apply(ctx, report)
	})
}

// SetUpAndLog is like [App.SetUp], but reports to the log.
func (a *App) SetUpAndLog(ctx context.Context, opts setup.Options) error {
	log := a.cfg.Log

	plan, err := a.SetUp(ctx, opts, func(action setup.Action) {
		log.Info("setup", "part", action.Part, "name", action.Name, "result", action.Result)

		if rows := action.Rows; rows != nil {
			log.Info("backfill", "chosen", rows.Chosen, "skipped", rows.Skipped)
		}
	})
	if plan != nil && err != nil {
		a.logObstacles(plan.EarlierFailures())
	}
	if err != nil {
		return err
	}

	// If everything existed, this is an ordinary restart, and the forwarder logs its own warnings.
	if !slices.ContainsFunc(plan.Actions, func(action *setup.Action) bool { return action.Result == setup.ResultCreated }) {
		return nil
	}

	for _, finding := range plan.Findings.Warnings() {
		log.Warn("setup", "code", finding.Code, "warning", finding.Message, "hint", finding.Fix)
	}

	return nil
}

// Update changes the stored definition to the settings that the request has. Of opts, it uses only DryRun and
// the subjects of the stream.
func (a *App) Update(ctx context.Context, opts setup.Options) (setup.Update, error) {
	request := a.cfg.Request

	// Select by name only. The other settings are meant to differ from the stored ones.
	load := func(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
		outbox, err := a.selector.selectOutbox(ctx, conn, definition.Request{Slot: request.Slot, StateSchema: request.StateSchema})
		if err != nil {
			return outbox, err
		}

		return outbox, definition.RefuseUnusable(outbox)
	}

	needs := Needs{load: load, trustedOwner: true}

	// Only a new subject has to be compared with the stream.
	if request.Subject != "" {
		needs.NATS = NATSRequired
	}

	return Run(ctx, a, needs, func(op *Operation) (setup.Update, error) {
		update, err := setup.PlanUpdate(ctx, op.Conn, op.nats, op.Outbox, request, opts)
		if err != nil || opts.DryRun {
			return update, err
		}

		return update, update.Apply(ctx, op.Conn)
	})
}

// Uninstall removes the outbox, except for its table and its stream. If there are several outboxes, it
// requires a name: a user who forgets --slot may not mean the default one.
func (a *App) Uninstall(ctx context.Context, opts setup.UninstallOptions) ([]setup.Removal, error) {
	request := a.cfg.Request

	// Unlike the usual loader, this accepts an outbox whose uninstall was interrupted.
	load := func(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
		outboxes, err := definition.List(ctx, conn, request.Schema())
		if err != nil {
			return definition.Outbox{}, err
		}

		if len(outboxes) > 1 && request.Slot == "" {
			return definition.Outbox{}, definition.AmbiguityError(outboxes)
		}

		return a.selector.selectOutbox(ctx, conn, request)
	}

	return Run(ctx, a, Needs{load: load, NATS: NATSOptional}, func(op *Operation) ([]setup.Removal, error) {
		// The stream, or NATS, may well have been removed first.
		if op.nats == nil {
			a.cfg.Log.Warn("NATS is unreachable", "effect", "events that the stream has lost do not count as undelivered")
		}

		return setup.Uninstall(ctx, op.Conn, op.optionalStream(ctx), op.Outbox, opts)
	})
}

// CreateSlot creates the slot, and returns [setup.ResultCreated] or [setup.ResultExists].
func (a *App) CreateSlot(ctx context.Context, noFailover bool) (string, error) {
	return Run(ctx, a, Needs{NATS: NATSOptional}, func(op *Operation) (string, error) {
		return setup.CreateSlot(ctx, op.Conn, op.nats, setup.Options{Outbox: op.Outbox, NoFailover: noFailover, Log: a.cfg.Log})
	})
}

// DropSlot drops the slot, and returns [setup.ResultDropped]. It fails if the slot is missing or in use.
func (a *App) DropSlot(ctx context.Context) (string, error) {
	return Run(ctx, a, Needs{}, func(op *Operation) (string, error) {
		existed, err := slot.Drop(ctx, op.Conn, op.Outbox)

		switch {
		case pg.SQLState(err) == pgerrcode.ObjectInUse:
			return "", fault.NewTransient("", "stop its forwarders first, or remove the outbox with uninstall", err)
		case err == nil && !existed:
			return "", missingSlotError(op.Outbox)
		default:
			return setup.ResultDropped, err
		}
	})
}

// Slot describes the slot, and fails if it does not exist.
func (a *App) Slot(ctx context.Context) (*slot.Info, error) {
	return Run(ctx, a, Needs{}, func(op *Operation) (*slot.Info, error) {
		info, err := slot.Read(ctx, op.Conn, op.Outbox.Slot)
		if err == nil && info == nil {
			return nil, missingSlotError(op.Outbox)
		}

		return info, err
	})
}

func missingSlotError(outbox definition.Outbox) error {
	return fault.NewOperator(fault.CodeSlotMissing, "slot "+outbox.Slot+" does not exist", outbox.Command("status"), nil)
}
