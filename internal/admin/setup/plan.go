package setup

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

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

	// RemainingGrants are the statements for Options.Grant that Apply was not permitted to run.
	RemainingGrants []string

	// isGranteeMissing means that a script has to create the forwarder's role.
	isGranteeMissing bool

	// isSlotInUse means that a forwarder seems to be running already.
	isSlotInUse bool

	conn *pg.Conn
	nats *stream.Client
	opts Options

	// others are the other outboxes of the database.
	others []definition.Outbox

	stream streamPlan

	// steps are what Apply runs: the Actions, and the backfill of an empty table, which is not worth reporting.
	steps []*Action

	// phase is how far earlier setups have got, and hasRows whether the outbox table has any. Both
	// are zero if a failure has kept the tables from being read.
	phase   ledger.Phase
	hasRows bool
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

		RemainingGrants: []string{},
		isSlotInUse:     inst.Slot != nil && inst.Slot.ActivePID != nil,
	}

	if err := plan.refuseCaseVariant(ctx, inst); err != nil {
		return nil, err
	}

	if err := plan.planGrants(ctx); err != nil {
		return nil, err
	}

	plan.stream = plan.planStream(ctx, inst)

	obstacles, err := plan.findObstacles(ctx, inst)
	if err != nil {
		return nil, err
	}

	plan.Findings = obstacles

	// Planning goes on despite obstacles, so that the user learns of all problems at once. If it fails, say for
	// lack of SELECT on the table, an obstacle explains that better than the error does.
	if err := plan.planParts(ctx, inst); err != nil && obstacles.Fault() == nil {
		return nil, err
	}

	return plan, nil
}

// findObstacles returns the findings that need no row to be read.
func (p *Plan) findObstacles(ctx context.Context, inst *catalog.Installation) (rules.Findings, error) {
	privileges, err := p.checkPrivileges(ctx, inst)
	if err != nil {
		return nil, err
	}

	// Another role has to run setup, so no grant to this one would help.
	if privileges.Has(fault.CodeSchemaOwner) {
		return slices.Concat(privileges, p.stream.findings).For(rules.Setup), nil
	}

	installed := rules.Installation(inst)
	if p.opts.NoSlot || p.opts.NoReplacement {
		installed = rules.WithoutSlot(inst)
	}

	return slices.Concat(installed, privileges, p.stream.findings).For(rules.Setup), nil
}

// planParts adds an action for each part. If the options do not suffice for an existing table, it
// plans nothing, and suggests another command instead.
func (p *Plan) planParts(ctx context.Context, inst *catalog.Installation) error {
	if !mayReadTables(inst) {
		return nil
	}

	if err := p.readProgress(ctx, inst); err != nil {
		return err
	}

	if inst.Table != nil {
		if problem := p.findInsufficiency(ctx, inst); problem != nil {
			return p.suggestCommand(ctx, inst, *problem)
		}

		if err := p.reviewTable(ctx, inst); err != nil {
			return err
		}
	}

	p.add(planTables(p.conn, inst)...)
	p.add(planPublication(p.conn, inst))

	if p.stream.action != nil {
		p.add(p.stream.action)
	}

	p.add(p.planDefinition())

	if err := p.planBackfill(ctx, inst); err != nil {
		return err
	}

	isSlotOmitted := p.opts.NoSlot || (p.opts.NoReplacement && p.phase == ledger.PhaseReady)
	if !isSlotOmitted {
		p.add(p.planSlot(inst))
	}

	// Only recover can replace a slot that the server cannot decode, and it needs the stream. So this must not
	// keep a setup from creating that.
	if !isSlotOmitted && !p.stream.isNew {
		p.report(rules.SlotDecodes(ctx, p.conn, inst))
	}

	return nil
}

// mayReadTables reports whether the outbox table and the ledger are what they should be, and so safe to query.
func mayReadTables(inst *catalog.Installation) bool {
	isOtherRelation := inst.Table != nil && !inst.Table.IsTable

	return !isOtherRelation && rules.Schema(inst.Schema, "").For(rules.Setup).Fault() == nil
}

// report adds findings as they bear on setup.
func (p *Plan) report(findings rules.Findings) {
	p.Findings = append(p.Findings, findings.For(rules.Setup)...)
}

func (p *Plan) add(actions ...*Action) {
	p.Actions = append(p.Actions, actions...)
	p.steps = append(p.steps, actions...)
}

// NextStep returns the command that follows a successful [Plan.Apply].
func (p *Plan) NextStep() string {
	stored := p.opts.Outbox
	stored.Phase = definition.Stored

	command := stored.Command("start")

	switch {
	case p.Findings.Has(fault.CodeStreamRecreated):
		command = stored.Command("recover")
	case p.isSlotInUse:
		command = stored.Command("check")
	}

	switch {
	case p.opts.Grant != "":
		return command + " # as role " + pg.ReadableIdentifier(p.opts.Grant)
	case !p.Server.CanReplicate:
		return command + " # as the forwarder's role, which gets its privileges from " + stored.Command("setup --grant ROLE")
	default:
		return command
	}
}

// Fault returns the last of the reasons why the plan cannot be applied, or nil. The caller prints
// [Plan.EarlierFailures] first, and then exits with this error.
func (p *Plan) Fault() error {
	failures := p.Findings.Failures()
	if len(failures) == 0 {
		return nil
	}

	last := failures[len(failures)-1]

	// If wal_level is wrong and NATS is unreachable too, the error must not be transient: no retry would succeed.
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
