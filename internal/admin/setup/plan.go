package setup

import (
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// Plan lists the parts to create and what is wrong with those that exist. A [Planner] makes and applies it.
type Plan struct {
	Server  catalog.Server
	Actions []*Action

	// Findings are the warnings and the failures that prevent the setup, in an order in which their fixes can be applied.
	Findings rules.Findings

	// Table is nil unless the outbox table existed before.
	Table *TableUse

	// Columns are those of an existing table. They are listed only if the plan fails for lack of flags.
	Columns []Column

	// Preview is the message that the newest row would become. It may be nil.
	Preview *rules.Preview

	// RemainingGrants are the statements for Options.Grant that Apply was not permitted to run.
	RemainingGrants []string

	// createsStateTables means that the state schema does not have the forwarder's tables yet.
	createsStateTables bool

	// isGranteeMissing means that a script has to create the forwarder's role.
	isGranteeMissing bool

	// isSlotInUse means that a forwarder seems to be running already.
	isSlotInUse bool

	// opts are the options for which the plan was made.
	opts Options

	// streamSubjects are the subjects that the stream has or will have.
	streamSubjects []string
}

// BackupNote says what keeps pg_dump working after the plan has been applied, or is empty if nothing changes.
// Only the owner can read the new state schema, because setup revokes the default privileges on it.
func (p *Plan) BackupNote() string {
	if !p.createsStateTables {
		return ""
	}

	return "pg_dump must now be able to read schema " + p.opts.StateSchema +
		"; unless its role is a superuser or the owner, run: GRANT pg_read_all_data TO ROLE;"
}

// NextStep returns the command that follows a successful [Planner.Apply].
func (p *Plan) NextStep() string {
	stored := p.opts.Outbox
	stored.Lifecycle = definition.Stored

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
		return command + " # as the forwarder's role; to grant it privileges, run " + stored.Command("setup --grant ROLE")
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

// EarlierFailures returns the failures that have to be fixed before the one that [Plan.Fault] returns.
func (p *Plan) EarlierFailures() rules.Findings {
	failures := p.Findings.Failures()

	return failures[:max(0, len(failures)-1)]
}
