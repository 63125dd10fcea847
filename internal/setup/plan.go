package setup

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// Options specify what to create.
type Options struct {
	config.Outbox

	// StreamSpec configures a new stream. Its batch settings, and Replicas if it is 0, are chosen to
	// suit the server.
	StreamSpec jsadmin.StreamSpec

	// NoStream and NoSlot omit a part from the plan, which then neither creates nor checks it.
	NoStream bool
	NoSlot   bool

	// Failover creates a failover slot. It is ignored before PostgreSQL 17.
	Failover bool

	// SlotTimeout is how long creating the slot may wait for open transactions. Defaults to 30s.
	SlotTimeout time.Duration
}

// Plan lists the parts to create and what is wrong with those that exist. It keeps using the
// connections that were passed to [NewPlan].
type Plan struct {
	Server   catalog.Server
	Actions  []*Action
	Findings check.Findings

	conn *pgx.Conn
	nats *jsadmin.Client
	opts Options

	slotExisted bool
}

// NewPlan inspects both servers without changing them. nats may be nil if opts.NoStream is set.
func NewPlan(ctx context.Context, conn *pgx.Conn, nats *jsadmin.Client, opts Options) (*Plan, error) {
	inst, err := catalog.Inspect(ctx, conn, opts.Outbox)
	if err != nil {
		return nil, err
	}

	plan := &Plan{
		Server:      inst.Server,
		Actions:     []*Action{planTables(conn, inst), planPublication(conn, inst)},
		Findings:    check.Installation(inst).NotFixedBySetup(),
		conn:        conn,
		nats:        nats,
		opts:        opts,
		slotExisted: inst.Slot != nil,
	}

	if !opts.NoStream {
		action, err := plan.planStream(ctx)
		if err != nil {
			return nil, err
		}
		plan.Actions = append(plan.Actions, action)
	}

	if opts.NoSlot {
		plan.Findings = plan.Findings.Except(fault.ComponentSlot)
	} else {
		plan.Actions = append(plan.Actions, planSlot(conn, inst, opts))
		plan.Findings = append(plan.Findings, check.SlotCoverage(ctx, conn, inst)...)
	}

	return plan, nil
}

// Fault returns the reason why the plan cannot be applied, or nil. Besides a failure, that may be
// a stream which works but differs from the requested configuration.
func (p *Plan) Fault() error {
	for _, finding := range p.Findings {
		if finding.Level == check.LevelFail || finding.Code == fault.CodeStreamDiffers {
			return finding.Fault()
		}
	}

	return nil
}

// Apply creates the missing parts in order, and calls report after each part. It changes nothing if
// [Plan.Fault] returns an error.
func (p *Plan) Apply(ctx context.Context, report func(Action)) error {
	if err := p.Fault(); err != nil {
		return err
	}

	for _, action := range p.Actions {
		if err := action.apply(ctx); err != nil {
			return err
		}
		report(*action)
	}

	// Some checks need all parts to exist, and a concurrent setup may have used other options.
	outcome, err := NewPlan(ctx, p.conn, p.nats, p.opts)
	if err != nil {
		return err
	}
	if err := outcome.Findings.Fault(); err != nil {
		return err
	}

	// An existing slot may have delivered events before receipts were introduced.
	isNew := !p.slotExisted

	return receipt.NewLedger(p.conn, p.opts.Outbox).Init(ctx, isNew)
}
