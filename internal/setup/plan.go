package setup

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// Options specify what to create.
type Options struct {
	// Outbox is stored unless it has been already.
	config.Outbox

	// StreamSpec configures a new stream, and needs no name. Its batch settings, and Replicas if it is 0, are chosen to
	// suit the server. Its subjects default to those of the subject template.
	StreamSpec jsadmin.StreamSpec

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

	// AllowSimilarTable creates the table even if its name is a near miss of an existing one.
	AllowSimilarTable bool

	// SlotTimeout is how long creating the slot may wait for open transactions. Defaults to 30s.
	SlotTimeout time.Duration

	// Log, if not nil, receives progress reports.
	Log *slog.Logger
}

// Validate checks the options that describe a new stream.
func (o Options) Validate() error {
	const maxReplicas = 5

	switch stream := o.StreamSpec; {
	case stream.Replicas < 0 || stream.Replicas > maxReplicas:
		return fault.NewUsage(fmt.Sprintf("--replicas must be from 1 to %d", maxReplicas), "outbox-cdc setup --help")
	case stream.MaxAge < 0 || stream.MaxBytes < 0:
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

	// The failures among the findings are in an order in which their fixes can be applied.
	Findings preflight.Findings

	// Table is nil unless the outbox table existed before.
	Table *TableUse

	// Preview is the message that the newest row would become. It may be nil.
	Preview *preflight.Preview

	conn *pg.Conn
	nats *jsadmin.Client
	opts Options

	// others are the other outboxes of the database.
	others []config.Outbox

	// steps are the Actions, and those that are not reported.
	steps []*Action

	// prerequisites are the findings that no other options can resolve. natsErr is one of them.
	prerequisites preflight.Findings
	natsErr       error

	// usageError is the reason why the options are insufficient, if they are.
	usageError error

	// phase is how far earlier setups have got. It is empty if there is a failure.
	phase   receipt.Phase
	hasRows bool

	// subjects are those that the stream has or will have.
	subjects      []string
	createsStream bool
}

// NewPlan inspects both servers without changing them. nats may be nil if opts.NoStream is set.
func NewPlan(ctx context.Context, conn *pg.Conn, nats *jsadmin.Client, opts Options) (*Plan, error) {
	opts.StreamSpec.Name = opts.Stream

	others, err := definition.Others(ctx, conn, opts.Outbox)
	if err != nil {
		return nil, err
	}

	// The fixes for a stored outbox are updates, to which these flags do not apply.
	inspected := opts.Outbox
	if opts.Phase == config.Proposed {
		inspected.RunningFlags = opts.flags(others)
	}

	inst, err := catalog.Inspect(ctx, conn, inspected)
	if err != nil {
		return nil, err
	}

	if opts.Phase == config.Proposed {
		if err := refuseConflicts(ctx, conn, inst, others); err != nil {
			return nil, err
		}
	}

	plan := &Plan{
		Server: inst.Server,
		conn:   conn,
		nats:   nats,
		opts:   opts,
		others: others,
	}

	if err := plan.checkInstallation(ctx, inst); err != nil {
		return nil, err
	}

	plan.add(planTables(conn, inst)...)
	plan.add(planPublication(conn, inst))

	if !opts.NoStream {
		plan.addStream(ctx, inspected)
	}

	plan.add(plan.planDefinition())

	if opts.NoSlot || opts.NoReplacement {
		plan.Findings = plan.Findings.Except(fault.ComponentSlot)
	}

	if err := plan.fitExistingTable(ctx, inst); err != nil {
		// The error may well be due to a missing privilege.
		if plan.prerequisites.Fault() == nil {
			return nil, err
		}

		plan.reject()
	}
	if plan.isRejected() {
		return plan, nil
	}

	// After a failure, the table or the receipts may not be readable.
	if plan.mayReadTables() {
		hasFailed := plan.Findings.Fault() != nil

		if err := plan.planBackfill(ctx, inst); err != nil && !hasFailed {
			return nil, err
		}
	}

	isSlotOmitted := opts.NoSlot || (opts.NoReplacement && plan.phase == receipt.PhaseReady)
	if !isSlotOmitted {
		plan.add(plan.planSlot(inst))
		plan.Findings = append(plan.Findings, preflight.SlotDecodes(ctx, conn, inst)...)
	}

	return plan, nil
}

// checkInstallation sets the findings about PostgreSQL.
func (p *Plan) checkInstallation(ctx context.Context, inst *catalog.Installation) error {
	privileges, err := p.checkPrivileges(ctx, inst)
	if err != nil {
		return err
	}

	installed := preflight.Installation(inst).NotFixedBySetup()

	// No grant on the state tables helps a role that would have to own them.
	if privileges.Has(fault.CodeSchemaOwner) {
		installed = slices.DeleteFunc(installed, func(f preflight.Finding) bool {
			return f.Code == fault.CodeReceiptPrivileges || f.Code == fault.CodeDeadLetterPrivileges
		})
	}

	// These come first, because the statement that creates a publication needs them.
	isRepair := func(f preflight.Finding) bool {
		return f.Code.Component() == fault.ComponentServer || f.Code == fault.CodeTableUnlogged || f.Code == fault.CodeTableInherited
	}
	repairs := slices.DeleteFunc(slices.Clone(installed), func(f preflight.Finding) bool { return !isRepair(f) })

	p.prerequisites = slices.Concat(repairs, privileges)
	p.Findings = slices.Concat(p.prerequisites, slices.DeleteFunc(installed, isRepair))

	return nil
}

// addStream makes a failure of NATS a finding, so that it does not hide those about PostgreSQL.
func (p *Plan) addStream(ctx context.Context, outbox config.Outbox) {
	var action *Action

	p.natsErr = p.opts.NATSErr
	if p.natsErr == nil {
		action, p.natsErr = p.planStream(ctx, outbox)
	}

	if p.natsErr == nil {
		p.add(action)

		return
	}

	p.prerequisites.AddError(p.natsErr)
	p.Findings.AddError(p.natsErr)
}

// mayReadTables reports whether the outbox table and the ledger are what they should be, and so safe to query.
func (p *Plan) mayReadTables() bool {
	return !p.Findings.Has(fault.CodeTableKind) && p.Findings.About(fault.ComponentSchema).Fault() == nil
}

func (p *Plan) add(actions ...*Action) {
	p.Actions = append(p.Actions, actions...)
	p.steps = append(p.steps, actions...)
}

// Outbox returns the definition that the plan is for.
func (p *Plan) Outbox() config.Outbox {
	return p.opts.Outbox
}

// Fault returns the last of the reasons why the plan cannot be applied, or nil. See [Plan.EarlierFailures].
func (p *Plan) Fault() error {
	failures := p.Findings.Failures()

	switch {
	case len(failures) == 0:
		return p.usageError

	case len(failures) == 1 && p.natsErr != nil && p.usageError == nil:
		// That may well be transient.
		return p.natsErr

	case p.usageError != nil:
		choice := fault.Classify(p.usageError)

		return fault.NewOperator(fault.CodeBackfillMissing, choice.What, choice.Hint, nil)

	default:
		return failures[len(failures)-1].Fault()
	}
}

// EarlierFailures returns those that have to be fixed before the one that [Plan.Fault] returns.
func (p *Plan) EarlierFailures() preflight.Findings {
	failures := p.Findings.Failures()

	if len(failures) == 0 || p.usageError != nil {
		return failures
	}

	return failures[:len(failures)-1]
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
	stream := slices.IndexFunc(p.steps, func(action *Action) bool { return action.Part == PartStream })
	if stream >= 0 {
		if err := p.steps[stream].apply(ctx); err != nil {
			return err
		}
	}

	for i, action := range p.steps {
		if err := action.apply(ctx); err != nil {
			if i < stream {
				report(*p.steps[stream])
			}

			return err
		}

		if slices.Contains(p.Actions, action) {
			report(*action)
		}
	}

	return nil
}
