package setup

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

const (
	// leaderStopTimeout is how long a leader is given to notice the removal and to drain, before it is disconnected.
	leaderStopTimeout = 15 * time.Second

	releasePollInterval = 100 * time.Millisecond
)

// The parts that only [Uninstall] reports.
const (
	PartEvents  Part = "events"
	PartRecords Part = "records"
	PartSchema  Part = "schema"
)

// The values of Removal.Result, besides [ResultMissing].
const (
	ResultDropped = "dropped"
	ResultKept    = "kept"
)

// UninstallOptions configure [Uninstall].
type UninstallOptions struct {
	// Accept removes the outbox despite undelivered events, open dead letters and incidents.
	Accept bool

	// DryRun only reports what would be done.
	DryRun bool
}

// Removal is what [Uninstall] has done, or would do, about a part.
type Removal struct {
	Part   Part   `json:"part"`
	Name   string `json:"name"`
	Result string `json:"result"`

	// Reason says why a part is kept. Command removes it, and is empty if something else may need it.
	Reason  string `json:"reason,omitempty"`
	Command string `json:"command,omitempty"`
}

// Uninstall removes a stored outbox, except for its table and its stream. It is safe to interrupt and
// repeat, because the definition goes last. After an error, the result lists the parts that are done.
//
// The stream may be nil. Events that it has lost then do not count as undelivered.
func Uninstall(
	ctx context.Context, conn *pg.Conn, stream reconcile.Stream, outbox definition.Outbox, opts UninstallOptions,
) ([]Removal, error) {
	u := &uninstaller{UninstallOptions: opts, conn: conn, stream: stream, outbox: outbox, removals: []Removal{}}

	steps := []func(context.Context) error{
		u.inspect,
		u.refuseLoss,
		u.stopForwarders,
		u.reportLateEvents,
		u.dropSlot,
		u.eraseRecords,
		u.dropPublication,
		u.deleteDefinition,
	}

	// A dry run shows the whole plan even if the removal would be refused.
	var refusal error

	for _, step := range steps {
		err := step(ctx)
		if opts.DryRun && fault.Is(err, fault.CodeUndelivered) {
			refusal = err
		} else if err != nil {
			return u.removals, explainDenial(err)
		}
	}

	u.reportTableAndStream()

	return u.removals, refusal
}

// uninstaller is the state of one call of Uninstall.
type uninstaller struct {
	UninstallOptions

	conn   *pg.Conn
	stream reconcile.Stream
	outbox definition.Outbox

	inst     *catalog.Installation
	others   []definition.Outbox
	removals []Removal
}

func (u *uninstaller) report(part Part, name, result string) {
	u.removals = append(u.removals, Removal{Part: part, Name: name, Result: result})
}

func (u *uninstaller) keep(part Part, name, reason, command string) {
	u.removals = append(u.removals, Removal{Part: part, Name: name, Result: ResultKept, Reason: reason, Command: command})
}

// sharedWith says which other outbox meets a condition, or returns "" if none does.
func (u *uninstaller) sharedWith(uses func(other definition.Outbox) bool) string {
	if i := slices.IndexFunc(u.others, uses); i >= 0 {
		return "outbox " + u.others[i].Slot + " uses it"
	}

	return ""
}

// hasSlot is false for a foreign slot, such as that of the database from which this one was copied.
func (u *uninstaller) hasSlot() bool {
	health := u.inst.Slot.Health()

	return health != slot.Missing && health != slot.Foreign
}

func (u *uninstaller) inspect(ctx context.Context) (err error) {
	if u.others, err = definition.Others(ctx, u.conn, u.outbox); err != nil {
		return err
	}

	if u.inst, err = catalog.Inspect(ctx, u.conn, u.outbox); err != nil {
		return err
	}

	// Without this check, the forwarders would be stopped in vain.
	if u.hasSlot() && !u.inst.Server.CanReplicate {
		const hint = "repeat the command as a superuser, or as a role that has REPLICATION and owns the state schema"

		message := fmt.Sprintf("role %s is not permitted to drop a replication slot", u.inst.Server.Role)

		return fault.NewOperator(fault.CodeServerRole, message, hint, nil)
	}

	return nil
}

func (u *uninstaller) dropSlot(ctx context.Context) error {
	name := u.outbox.Slot

	switch {
	case u.inst.Slot == nil:
		u.report(PartSlot, name, ResultMissing)

		return nil

	case !u.hasSlot():
		u.keep(PartSlot, name, "it does not belong to this outbox", "")

		return nil

	case !u.DryRun:
		if _, err := slot.Drop(ctx, u.conn, u.outbox); err != nil {
			return err
		}
	}

	u.report(PartSlot, name, ResultDropped)

	return nil
}

func (u *uninstaller) eraseRecords(ctx context.Context) error {
	if !u.DryRun {
		if err := ledger.New(u.conn, u.outbox).Erase(ctx); err != nil {
			return err
		}

		if err := deadletter.Erase(ctx, u.conn, u.outbox); err != nil {
			return err
		}
	}

	u.report(PartRecords, u.outbox.Source, ResultDropped)

	return nil
}

func (u *uninstaller) dropPublication(ctx context.Context) error {
	name := u.outbox.Publication

	if u.inst.Publication == nil {
		u.report(PartPublication, name, ResultMissing)

		return nil
	}

	if reason := u.sharedWith(func(other definition.Outbox) bool { return other.Publication == name }); reason != "" {
		u.keep(PartPublication, name, reason, "")

		return nil
	}

	if !u.inst.Publication.IsOurs {
		u.keep(PartPublication, name, "setup did not create it, so another subscriber may use it", "")

		return nil
	}

	if rules.PublishesOtherTables(u.inst) {
		u.keep(PartPublication, name, "other tables have been added to it", "")

		return nil
	}

	if !u.DryRun {
		statement := fmt.Sprintf(dropPublicationSQL, pg.QuoteIdentifier(name))

		_, err := u.conn.Exec(ctx, statement)
		if pg.SQLState(err) == pgerrcode.InsufficientPrivilege {
			u.keep(PartPublication, name, "it belongs to role "+u.inst.Publication.Owner, statement+";")

			return nil
		}
		if err != nil {
			return fmt.Errorf("drop publication %s: %w", name, err)
		}
	}

	u.report(PartPublication, name, ResultDropped)

	return nil
}

// reportTableAndStream leaves the objects that contain events to the operator.
func (u *uninstaller) reportTableAndStream() {
	const containsEvents = "it may contain events"

	table := u.outbox.Table

	switch reason := u.sharedWith(func(other definition.Outbox) bool { return other.Table == table }); {
	case u.inst.Table == nil:
		u.report(PartOutboxTable, table.String(), ResultMissing)
	case reason != "":
		u.keep(PartOutboxTable, table.String(), reason, "")
	default:
		u.keep(PartOutboxTable, table.String(), containsEvents, dropTableSQL(u.inst))
	}

	name := u.outbox.Stream

	if reason := u.sharedWith(func(other definition.Outbox) bool { return other.Stream == name }); reason != "" {
		u.keep(PartStream, name, reason, "")
	} else {
		u.keep(PartStream, name, containsEvents, "nats stream rm "+definition.QuoteShell(name)+" # unless something else uses it")
	}
}

// dropTableSQL returns the statements that drop the outbox table, and its function if it has one.
func dropTableSQL(inst *catalog.Installation) string {
	statements := []string{"DROP TABLE " + catalog.SQLName(inst.Outbox.Table) + ";"}

	if table := inst.Outbox.Table; inst.Schema.HasAppendFunction {
		statements = append(statements, "DROP FUNCTION "+pg.ReadableIdentifier(table.Schema, table.Name+"_append")+";")
	}

	return strings.Join(statements, " ")
}
