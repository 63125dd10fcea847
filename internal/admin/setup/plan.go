package setup

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// Options specify what to create.
type Options struct {
	// Outbox is stored unless it has been already.
	definition.Outbox

	// StreamSpec configures a new stream, and needs no name. Its batch settings, and Replicas if it is 0, are chosen to
	// suit the server. Its subjects default to those of the subject template.
	StreamSpec stream.StreamSpec

	// NoStream and NoSlot omit a part from the plan, which then neither creates nor checks it.
	NoStream bool
	NoSlot   bool

	// NoReplacement leaves the slot of an outbox that has had one to a forwarder, which first makes sure that
	// this database is the one that has filled the stream.
	NoReplacement bool

	// Backfill applies only to the first setup of a source.
	Backfill Backfill

	// NoFailover creates a slot that is not synchronized to standby servers. It is ignored before
	// PostgreSQL 17.
	NoFailover bool

	// NATSErr is why no client could be passed to [NewPlan], although the plan needs one.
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

// Plan lists the parts to create and what is wrong with those that exist. It keeps using the
// connections that were passed to [NewPlan].
type Plan struct {
	Server  catalog.Server
	Actions []*Action

	// Findings are as they bear on setup, in an order in which their fixes can be applied.
	Findings rules.Findings

	// Table is nil unless the outbox table existed before.
	Table *TableUse

	// Preview is the message that the newest row would become. It may be nil.
	Preview *rules.Preview

	conn *pg.Conn
	nats *stream.Client
	opts Options

	// others are the other outboxes of the database.
	others []definition.Outbox

	// steps are the Actions, and those that are not reported.
	steps []*Action

	// phase is how far earlier setups have got. It is empty if there is a failure.
	phase   ledger.Phase
	hasRows bool

	// subjects are those that the stream has or will have.
	subjects      []string
	createsStream bool
}

// NewPlan inspects both servers without changing them. nats may be nil if opts.NoStream is set.
func NewPlan(ctx context.Context, conn *pg.Conn, nats *stream.Client, opts Options) (*Plan, error) {
	opts.StreamSpec.Name = opts.Stream

	others, err := definition.Others(ctx, conn, opts.Outbox)
	if err != nil {
		return nil, err
	}

	inst, err := catalog.Inspect(ctx, conn, opts.Outbox)
	if err != nil {
		return nil, err
	}

	if opts.Phase == definition.Proposed {
		if err := refuseConflicts(ctx, conn, inst, others); err != nil {
			return nil, err
		}
	}

	plan := &Plan{
		Server:  inst.Server,
		Actions: []*Action{},
		conn:    conn,
		nats:    nats,
		opts:    opts,
		others:  others,
	}

	streamAction, streamFindings := plan.planStream(ctx)

	obstacles, err := plan.findObstacles(ctx, inst, streamFindings)
	if err != nil {
		return nil, err
	}

	plan.Findings = obstacles

	// An error in reading the table or the ledger may well be due to one of the obstacles.
	if err := plan.planParts(ctx, inst, streamAction, streamFindings); err != nil && obstacles.Fault() == nil {
		return nil, err
	}

	return plan, nil
}

// findObstacles returns the findings that need no row to be read.
func (p *Plan) findObstacles(ctx context.Context, inst *catalog.Installation, streamFindings rules.Findings) (rules.Findings, error) {
	privileges, err := p.checkPrivileges(ctx, inst)
	if err != nil {
		return nil, err
	}

	// Another role has to run setup, so no grant to this one would help.
	if privileges.Has(fault.CodeSchemaOwner) {
		return slices.Concat(privileges, streamFindings).For(rules.Setup), nil
	}

	installed := rules.Installation(inst)
	if p.opts.NoSlot || p.opts.NoReplacement {
		installed = rules.WithoutSlot(inst)
	}

	return slices.Concat(installed, privileges, streamFindings).For(rules.Setup), nil
}

// planParts plans nothing, and suggests another command instead, if the options do not suffice for an existing
// table. stream may be nil.
func (p *Plan) planParts(ctx context.Context, inst *catalog.Installation, streamAction *Action, streamFindings rules.Findings) error {
	if !mayReadTables(inst) {
		return nil
	}

	if err := p.readProgress(ctx, inst); err != nil {
		return err
	}

	if inst.Table != nil {
		if problem := p.findInsufficiency(ctx, inst); problem != nil {
			return p.suggestCommand(ctx, inst, *problem, streamFindings)
		}

		p.describeTable(ctx, inst)
	}

	p.add(planTables(p.conn, inst)...)
	p.add(planPublication(p.conn, inst))

	if streamAction != nil {
		p.add(streamAction)
	}

	p.add(p.planDefinition())

	if err := p.planBackfill(ctx, inst); err != nil {
		return err
	}

	isSlotOmitted := p.opts.NoSlot || (p.opts.NoReplacement && p.phase == ledger.PhaseReady)
	if !isSlotOmitted {
		p.add(p.planSlot(inst))
	}

	// Only recover resolves this, and that needs the stream.
	if !isSlotOmitted && !p.createsStream {
		p.report(rules.SlotDecodes(ctx, p.conn, inst))
	}

	return nil
}

// mayReadTables reports whether the outbox table and the ledger are what they should be, and so safe to query.
func mayReadTables(inst *catalog.Installation) bool {
	isOtherRelation := inst.Table != nil && !inst.Table.IsTable

	return !isOtherRelation && rules.Schema(inst.Schema, "").For(rules.Setup).Fault() == nil
}

func (p *Plan) report(findings rules.Findings) {
	p.Findings = append(p.Findings, findings.For(rules.Setup)...)
}

func (p *Plan) add(actions ...*Action) {
	p.Actions = append(p.Actions, actions...)
	p.steps = append(p.steps, actions...)
}

// Outbox returns the definition that the plan is for.
func (p *Plan) Outbox() definition.Outbox {
	return p.opts.Outbox
}

// Fault returns the last of the reasons why the plan cannot be applied, or nil. It is printed after
// [Plan.EarlierFailures], so its class has to stand for them too.
func (p *Plan) Fault() error {
	failures := p.Findings.Failures()
	if len(failures) == 0 {
		return nil
	}

	last := failures[len(failures)-1]
	if len(failures) > 1 {
		return fault.NewOperator(last.Code, last.Message, last.Fix, nil)
	}

	return last.Fault()
}

// EarlierFailures returns those that have to be fixed before the one that [Plan.Fault] returns.
func (p *Plan) EarlierFailures() rules.Findings {
	failures := p.Findings.Failures()

	return failures[:max(0, len(failures)-1)]
}

// Apply creates the missing parts, and calls report for each of the actions in order. It changes nothing if
// [Plan.Fault] returns an error.
func (p *Plan) Apply(ctx context.Context, report func(Action)) error {
	if err := p.Fault(); err != nil {
		return err
	}

	if err := p.applySteps(ctx, report); err != nil {
		return err
	}

	// Some checks need all parts to exist, and a concurrent setup may have used other options.
	outcome, err := NewPlan(ctx, p.conn, p.nats, p.opts)
	if err != nil {
		return err
	}

	return outcome.Findings.Fault()
}

func (p *Plan) applySteps(ctx context.Context, report func(Action)) error {
	// Only the attempt shows whether NATS accepts the stream, so that is made before anything else is created.
	streamStep := slices.IndexFunc(p.steps, func(action *Action) bool { return action.Part == PartStream })
	if streamStep >= 0 {
		if err := p.steps[streamStep].apply(ctx); err != nil {
			return err
		}
	}

	for i, action := range p.steps {
		if err := action.apply(ctx); err != nil {
			if i < streamStep {
				report(*p.steps[streamStep])
			}

			return err
		}

		if slices.Contains(p.Actions, action) {
			report(*action)
		}
	}

	return nil
}
