package setup

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/suggest"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// The first setup of an existing table often fails: its columns have other names, or it has rows and
// no --backfill was given. This file recognizes that, and has package suggest work out the command
// that would succeed.

// findOptionProblem returns the first reason why an existing table needs other options, or nil.
func (p *Planner) findOptionProblem(ctx context.Context, inst *catalog.Installation) *rules.Finding {
	var problems rules.Findings

	// Once the definition is stored, other --columns or another --subject would be rejected.
	if p.opts.Lifecycle == definition.Proposed {
		problems = p.findMismatches(ctx, inst)
	}

	if err := rules.RequireBackfill(p.opts.Outbox, p.prior.stage, p.prior.hasRows); err != nil && p.opts.Backfill == "" {
		// Here the choice is a flag that the user has left out.
		cause := fault.Classify(err)
		problems.Append(rules.Finding{Code: cause.Code, Message: cause.What, Class: fault.Usage})
	}

	if len(problems) == 0 {
		return nil
	}

	return &problems[0]
}

// findMismatches reports where the columns and the subjects do not fit the table.
func (p *Planner) findMismatches(ctx context.Context, inst *catalog.Installation) rules.Findings {
	mismatches := rules.Columns(inst)

	if p.stream.isNew || len(p.stream.subjects) > 0 {
		mismatches.Append(rules.NewStreamSubjects(p.stream.subjects, p.opts.Subject)...)
	}

	// If the default subjects of a new stream would not capture the newest row, later events would
	// probably become dead letters. Treat that warning as a failure, so that subjects are suggested.
	if p.mayChooseSubjects() && !inst.IsMigrated() {
		_, warnings := rules.NewestRow(ctx, p.conn, inst, p.stream.subjects)

		if i := slices.IndexFunc(warnings, func(f rules.Finding) bool { return f.Code == fault.CodeTableTopic }); i >= 0 {
			mismatches.Append(warnings[i])
		}
	}

	return mismatches
}

// replaceFindingsWithSuggestion rewrites the plan's findings for a corrected setup command. They list
// what would still block that command, and then the problem, with the command as its fix.
func (p *Planner) replaceFindingsWithSuggestion(ctx context.Context, inst *catalog.Installation, problem rules.Finding) error {
	suggestion, err := suggest.Setup(ctx, p.conn, p.newRequest(inst, problem))
	if err != nil {
		return err
	}

	suggested := *inst
	suggested.Outbox = suggestion.Outbox

	obstacles, err := p.findObstacles(ctx, &suggested)
	if err != nil {
		return err
	}

	// If neither the template nor the stream's subjects change, a mismatch between them remains.
	keepsSubjects := !p.mayChooseSubjects() && suggestion.Outbox.Subject == p.opts.Subject

	// The suggestion has notes on the columns and subjects that it could not choose.
	obstacles = slices.DeleteFunc(obstacles.Failures(), func(f rules.Finding) bool {
		return f.Code == fault.CodeTableColumn || (f.Code == fault.CodeStreamSubjects && !keepsSubjects)
	})

	// Rows with a time in the future may be scheduled events, which matters for the choice of the
	// backfill. Other warnings can wait until the options are complete.
	p.Plan.Findings = slices.Concat(obstacles, rules.FutureTimes(ctx, p.conn, &suggested), rules.TimeUnit(ctx, p.conn, &suggested))

	// The problem persists with the suggested options, as when a column has to be altered.
	if slices.ContainsFunc(obstacles, func(f rules.Finding) bool { return f.Message == problem.Message }) {
		return nil
	}

	// The suggestion would only repeat the command, and an obstacle says how to add the subjects.
	isStreamToBlame := keepsSubjects && problem.Code == fault.CodeStreamSubjects
	if isStreamToBlame && len(obstacles) > 0 {
		return nil
	}

	p.Plan.Findings.AddError(&fault.Error{
		Class: cmp.Or(problem.Class, fault.Operator),
		Code:  problem.Code,
		What:  suggestion.Explain(problem.Message),
		Hint:  suggestion.Command.String(),
	})

	return nil
}

func (p *Planner) newRequest(inst *catalog.Installation, problem rules.Finding) suggest.Request {
	isMappingChosen := inst.IsMigrated() || p.opts.Lifecycle != definition.Proposed
	isAboutBackfill := problem.Code == fault.CodeBackfillMissing

	request := suggest.Request{
		Command:        p.command(inst),
		Outbox:         inst.Outbox,
		Table:          inst.Table,
		KeepMapping:    isAboutBackfill && isMappingChosen,
		ChooseSubjects: p.mayChooseSubjects(),
		ChooseBackfill: p.opts.Backfill == "" && (isAboutBackfill || !inst.IsMigrated()),
	}
	if !request.ChooseSubjects {
		request.StreamSubjects = p.stream.subjects
	}

	return request
}

// mayChooseSubjects reports whether the plan creates a stream whose subjects the user has left open.
func (p *Planner) mayChooseSubjects() bool {
	return p.stream.isNew && len(p.opts.StreamSpec.Subjects) == 0
}

// command returns the setup command that the user has typed. If that would adopt an unsuitable
// publication of another program, the result has --publication with a new name.
func (p *Planner) command(inst *catalog.Installation) definition.Command {
	command := p.opts.CommandLine("setup")

	for _, flag := range p.opts.TypedFlags {
		if !slices.Contains(command.Flags, flag) {
			command.Flags = append(command.Flags, flag)
		}
	}

	if name := rules.OwnPublication(inst); name != "" && p.Plan.Findings.About(fault.ComponentPublication).Fault() != nil {
		return command.With(definition.SettingPublication, name)
	}

	return command
}

// refuseCaseVariant keeps setup from creating outboxevent when a shell has removed the quotes of "OutboxEvent".
func (p *Planner) refuseCaseVariant(ctx context.Context, inst *catalog.Installation) error {
	if inst.Table != nil || p.opts.Lifecycle != definition.Proposed {
		return nil
	}

	variant, err := catalog.FindCaseVariant(ctx, p.conn, p.opts.Table)
	if err != nil || variant == nil {
		return err
	}

	name := catalog.SQLName(*variant)
	message := fmt.Sprintf("table %s does not exist, and differs only in case from %s: "+
		"capital letters need double quotes, inside single quotes for the shell", catalog.SQLName(p.opts.Table), name)

	return fault.NewUsage(message, p.command(inst).With(definition.SettingTable, name).String())
}
