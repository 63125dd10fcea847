package setup

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/suggest"
)

// mismatchCodes are the findings that other flags for the same table can resolve.
var mismatchCodes = []fault.Code{fault.CodeTableColumn, fault.CodeTableColumnType, fault.CodeStreamSubjects}

// fitExistingTable previews the newest row. If the options do not fit the table that the user means,
// it empties the plan and reports one failure, whose fix is a complete command.
func (p *Plan) fitExistingTable(ctx context.Context, inst *catalog.Installation) error {
	if inst.Table == nil {
		return p.rejectNearMiss(ctx)
	}
	if !inst.Table.IsTable {
		return nil
	}

	preview, warnings := preflight.NewestRow(ctx, p.conn, inst, p.subjects)
	p.Preview = preview
	p.Findings = slices.Concat(p.Findings, warnings, preflight.Surprises(ctx, p.conn, inst))
	p.describeTable(ctx, inst)

	// Another command could only contradict a stored definition.
	if p.opts.Phase != config.Proposed {
		return nil
	}

	for _, finding := range p.Findings {
		// Subjects that the user has not chosen should not doom the first events.
		missesTopic := finding.Code == fault.CodeTableTopic && !inst.IsMigrated() && p.mayChooseSubjects()

		if missesTopic || slices.Contains(mismatchCodes, finding.Code) {
			p.keepIndependentFailures()

			return p.suggestCommand(ctx, inst, finding, p.commandWithOwnPublication(inst))
		}
	}

	p.Findings = append(p.Findings, preflight.OccurredAt(inst)...)

	return nil
}

// keepIndependentFailures makes prerequisites of the failures that another mapping would not resolve.
func (p *Plan) keepIndependentFailures() {
	failures := p.Findings.Failures()

	for _, f := range slices.Concat(failures.About(fault.ComponentPublication), failures.About(fault.ComponentStream)) {
		if !slices.Contains(mismatchCodes, f.Code) && !slices.Contains(p.prerequisites, f) {
			p.prerequisites.Append(f)
		}
	}
}

// commandWithOwnPublication includes the fix for a publication that is unsuitable, and that others may use.
func (p *Plan) commandWithOwnPublication(inst *catalog.Installation) config.Command {
	if p.Findings.About(fault.ComponentPublication).Fault() == nil {
		return p.command()
	}

	name := preflight.OwnPublication(inst)
	if name == "" {
		return p.command()
	}

	return p.command().With(config.SettingPublication, name)
}

// rejectNearMiss keeps a mistyped name from creating an empty twin of the user's table.
func (p *Plan) rejectNearMiss(ctx context.Context) error {
	if p.opts.AllowSimilarTable || p.opts.Phase != config.Proposed {
		return nil
	}

	similar, err := catalog.FindSimilarTable(ctx, p.conn, p.opts.Table, p.others)
	if err != nil || similar == nil {
		return err
	}

	outbox := p.opts.Outbox
	outbox.Table = *similar

	inst, err := catalog.Inspect(ctx, p.conn, outbox)
	if err != nil {
		return err
	}

	command := p.command().With("table", similar.String())
	problem := preflight.Finding{
		Level: preflight.LevelFail,
		Code:  fault.CodeTableNearMiss,
		Fix:   command.String(),
		Message: fmt.Sprintf("table %s does not exist, but %s does (to have both, first create it with the script of migrate sql)",
			p.opts.Table, similar),
	}
	p.reject(problem)

	isSetUp := inst.IsMigrated() && preflight.Columns(inst).Fault() == nil
	if isSetUp {
		return nil
	}

	return p.suggestCommand(ctx, inst, problem, command)
}

// suggestCommand rejects the plan because of a problem, and completes the command as its fix.
func (p *Plan) suggestCommand(ctx context.Context, inst *catalog.Installation, problem preflight.Finding, command config.Command) error {
	suggestion, err := suggest.Setup(ctx, p.conn, p.newRequest(inst, command))
	if err != nil {
		return err
	}

	// A column that has to be altered comes with a fix of its own.
	suggested := *inst
	suggested.Outbox = suggestion.Outbox

	surprises := preflight.Surprises(ctx, p.conn, &suggested)

	for _, finding := range slices.Concat(preflight.Columns(&suggested), surprises) {
		if finding.Code == fault.CodeTableColumnType {
			p.reject(append(preflight.UniqueID(&suggested), finding)...)

			return nil
		}
	}

	problem.Level = preflight.LevelFail
	problem.Fix = suggestion.Command.String()
	problem.Message = suggestion.Explain(problem.Message)

	// These may have had no chance under the user's mapping.
	if !slices.ContainsFunc(p.Findings, concernsRows) {
		p.Findings.Append(surprises...)
	}

	// The suggested command would fail without this index.
	p.reject(append(preflight.UniqueID(&suggested), problem)...)

	return nil
}

// requireBackfill makes the plan fail with a command that includes a backfill.
func (p *Plan) requireBackfill(ctx context.Context, inst *catalog.Installation) error {
	request := p.newRequest(inst, p.command())
	request.ChooseBackfill = true

	// The user has already chosen a mapping.
	request.KeepMapping = inst.IsMigrated() || p.opts.Phase != config.Proposed

	suggestion, err := suggest.Setup(ctx, p.conn, request)
	if err != nil {
		return err
	}

	message := fmt.Sprintf("table %s already has rows: choose which of them to publish "+
		"with --backfill all, --backfill none or --backfill-where SQL", p.opts.Table)
	p.usageError = fault.NewUsage(suggestion.Explain(message), suggestion.Command.String())

	// The suggestion may resolve the warnings about the table.
	p.Findings = slices.DeleteFunc(p.Findings, func(f preflight.Finding) bool {
		return f.Level == preflight.LevelWarn && f.Code.Component() == fault.ComponentTable && !concernsRows(f)
	})

	return nil
}

func (p *Plan) newRequest(inst *catalog.Installation, command config.Command) suggest.Request {
	request := suggest.Request{
		Command:        command,
		Outbox:         inst.Outbox,
		Table:          inst.Table,
		ChooseSubjects: p.mayChooseSubjects(),
		ChooseBackfill: p.opts.Backfill == "" && !inst.IsMigrated(),
	}
	if !request.ChooseSubjects {
		request.StreamSubjects = p.subjects
	}

	return request
}

// reject empties the plan. Findings other than the prerequisites may stem from the same mistake.
func (p *Plan) reject(problems ...preflight.Finding) {
	p.Actions = []*Action{}
	p.steps = nil
	p.Preview = nil
	p.Table = nil

	aboutRows := slices.DeleteFunc(p.Findings, func(f preflight.Finding) bool { return !concernsRows(f) })
	p.Findings = slices.Concat(p.prerequisites, aboutRows, problems)
}

// concernsRows reports whether a warning bears on the choice of the backfill, whatever the other options are.
func concernsRows(f preflight.Finding) bool {
	return f.Code == fault.CodeTableFutureTime
}

func (p *Plan) isRejected() bool {
	return len(p.Actions) == 0
}

// mayChooseSubjects reports whether the plan creates a stream whose subjects the user has left open.
func (p *Plan) mayChooseSubjects() bool {
	return p.createsStream && len(p.opts.StreamSpec.Subjects) == 0
}

// command returns the setup command that has the options of the plan.
func (p *Plan) command() config.Command {
	command := p.opts.CommandLine("setup")
	command.Flags = append(command.Flags, p.opts.flags(p.others)...)

	return command
}

// flags returns those that a command needs, besides the definition's, to repeat a setup among other outboxes.
func (o Options) flags(others []config.Outbox) (flags []config.Flag) {
	isCondition := o.Backfill != "" && o.Backfill != BackfillAll && o.Backfill != BackfillNone

	candidates := []struct {
		isSet bool
		flag  config.Flag
	}{
		// Without the name, the command would select the only outbox that exists.
		{o.Slot == config.DefaultSlot && len(others) > 0, valueFlag("slot", o.Slot)},

		{o.Backfill == BackfillAll, valueFlag("backfill", "all")},
		{o.Backfill == BackfillNone, valueFlag("backfill", "none")},
		{isCondition, valueFlag("backfill-where", o.Backfill)},
		{len(o.StreamSpec.Subjects) > 0, valueFlag("stream-subjects", strings.Join(o.StreamSpec.Subjects, ","))},
		{o.StreamSpec.Replicas != 0, valueFlag("replicas", o.StreamSpec.Replicas)},
		{o.StreamSpec.MaxAge != 0, valueFlag("max-age", o.StreamSpec.MaxAge)},
		{o.StreamSpec.MaxBytes != 0, valueFlag("max-bytes", o.StreamSpec.MaxBytes)},
		{o.NoStream, config.Flag{Name: "no-stream"}},
		{o.NoSlot, config.Flag{Name: "no-slot"}},
		{o.NoFailover, config.Flag{Name: "no-failover"}},
		{o.DryRun, config.Flag{Name: "dry-run"}},
	}

	for _, candidate := range candidates {
		if candidate.isSet {
			flags = append(flags, candidate.flag)
		}
	}

	return flags
}

func valueFlag(name string, value any) config.Flag {
	return config.Flag{Name: name, Word: config.QuoteShell(fmt.Sprint(value))}
}
