package setup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/dustin/go-humanize/english"
	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/stateschema"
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
	ctx context.Context, conn *pg.Conn, stream ledger.Stream, outbox definition.Outbox, opts UninstallOptions,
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
	stream ledger.Stream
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

// refuseLoss fails if anything has yet to be delivered or decided. If an interrupted uninstall has
// marked the outbox as being removed, it then withdraws that mark, so that a forwarder can start and
// deliver. Once the slot is gone too, there is no way back, and nothing to refuse.
func (u *uninstaller) refuseLoss(ctx context.Context) error {
	isIrreversible := u.outbox.Lifecycle == definition.Removing && !u.hasSlot()
	if u.Accept || isIrreversible {
		return nil
	}

	open, err := u.listOpen(ctx)
	if err != nil || len(open) == 0 {
		return err
	}

	message := fmt.Sprintf("outbox %s has %s", u.outbox.Slot, english.WordSeries(open, "and"))

	hint := u.outbox.Command("status") + " # resolve that with the producers stopped, or give it up with uninstall --accept"

	if u.outbox.Lifecycle == definition.Removing && !u.DryRun {
		if err := definition.SetRemoving(ctx, u.conn, u.outbox, false); err != nil {
			return err
		}

		message += "; an interrupted uninstall has stopped its forwarders, and its slot retains WAL"
		hint = u.outbox.Command("start") + " # or give that up with uninstall --accept"
	}

	return fault.NewOperator(fault.CodeUndelivered, message, hint, nil)
}

// listOpen describes what would be given up.
func (u *uninstaller) listOpen(ctx context.Context) (open []string, err error) {
	var undelivered int64

	// The table may only have been renamed, and the slot may have the last copy of its rows.
	if u.inst.Table == nil {
		open = append(open, fmt.Sprintf("events that cannot be counted without table %s", u.outbox.Table))
	} else if u.outbox.Unreadable != nil {
		open = append(open, "events that cannot be counted without a readable definition")
	} else if undelivered, err = reconcile.CountUndelivered(ctx, u.conn, u.stream, u.outbox); err != nil {
		return nil, err
	}

	counts, err := deadletter.Count(ctx, u.conn, u.outbox)
	if err != nil {
		return nil, err
	}

	incidents, err := ledger.New(u.conn, u.outbox).Incidents.Open(ctx, ledger.FewIDs)
	if err != nil {
		return nil, err
	}

	add := func(count int, noun string) {
		if count > 0 {
			open = append(open, english.Plural(count, noun, ""))
		}
	}

	add(int(undelivered), "undelivered event")
	add(int(counts.DeadLetters), "open dead letter")
	add(int(counts.HeldEvents), "held event")
	add(len(incidents), "open incident")

	return open, nil
}

// stopForwarders returns once nothing reads the slot, and nothing can create it.
func (u *uninstaller) stopForwarders(ctx context.Context) error {
	if u.DryRun {
		return nil
	}

	if err := definition.SetRemoving(ctx, u.conn, u.outbox, true); err != nil {
		return err
	}
	u.outbox.Lifecycle = definition.Removing

	if err := reconcile.LockSlot(ctx, u.conn, u.outbox.Slot); err != nil {
		return err
	}

	return u.waitForRelease(ctx)
}

// reportLateEvents counts what producers have committed since refuseLoss. Like all later events, these
// are never published. Refusing at this point would leave a slot that retains WAL, and no forwarder to read it.
func (u *uninstaller) reportLateEvents(ctx context.Context) error {
	mayHaveLateEvents := !u.Accept && !u.DryRun && u.hasSlot()
	if !mayHaveLateEvents {
		return nil
	}

	late, err := reconcile.CountUndelivered(ctx, u.conn, u.stream, u.outbox)
	if late > 0 {
		reason := fmt.Sprintf("producers are still writing: %s and all later ones will not be published", english.Plural(int(late), "event", ""))
		u.keep(PartEvents, "in "+u.outbox.Table.String(), reason, "")
	}

	return err
}

// waitForRelease waits until nothing reads the slot, and disconnects a reader after leaderStopTimeout.
// It also refreshes u.inst.Slot, because a recovery may have created the slot since the inspection.
func (u *uninstaller) waitForRelease(ctx context.Context) error {
	errInUse := fault.NewTransient("slot "+u.outbox.Slot+" is still in use", "stop the program that reads it", nil)
	startedAt := time.Now()

	attempt := func() (_ struct{}, err error) {
		if u.inst.Slot, err = slot.Read(ctx, u.conn, u.outbox.Slot); err != nil {
			return struct{}{}, backoff.Permanent(err)
		}

		if !u.hasSlot() || !u.inst.Slot.Active {
			return struct{}{}, nil
		}

		if time.Since(startedAt) > leaderStopTimeout {
			err = slot.Disconnect(ctx, u.conn, u.outbox.Slot)
		}

		return struct{}{}, errors.Join(errInUse, err)
	}

	_, err := backoff.Retry(ctx, attempt,
		backoff.WithBackOff(backoff.NewConstantBackOff(releasePollInterval)), backoff.WithMaxElapsedTime(2*leaderStopTimeout))

	return err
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

// deleteDefinition deletes the definition and, if nothing else uses it, the state schema. Both go in one
// transaction, because without the definition a repeated uninstall could not finish the job.
func (u *uninstaller) deleteDefinition(ctx context.Context) error {
	var reason string

	err := pgx.BeginFunc(ctx, u.conn, func(tx pgx.Tx) (err error) {
		if u.DryRun {
			reason, err = u.reasonToKeepSchema(ctx)

			return err
		}

		// No other outbox can be defined until the schema is gone. The wait is limited, because the forwarders
		// of other outboxes queue behind it.
		lock := "SET LOCAL lock_timeout = '3s'; LOCK TABLE " + u.outbox.DefinitionTable().Sanitize()
		if _, err := tx.Exec(ctx, lock); err != nil {
			return fmt.Errorf("lock definitions: %w", err)
		}

		if err := definition.Delete(ctx, u.conn, u.outbox); err != nil {
			return err
		}

		if reason, err = u.reasonToKeepSchema(ctx); err != nil || reason != "" {
			return err
		}

		err = pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error { return u.dropSchema(ctx, savepoint) })
		if pg.SQLState(err) == pgerrcode.DependentObjectsStillExist {
			reason = "other objects depend on its tables"

			return nil
		}

		return err
	})
	if err != nil {
		return err
	}

	u.report(PartDefinition, u.outbox.Slot, ResultDropped)

	if reason != "" {
		u.keep(PartSchema, u.outbox.StateSchema, reason, "")
	} else {
		u.report(PartSchema, u.outbox.StateSchema, ResultDropped)
	}

	return nil
}

// reasonToKeepSchema says why the state schema must stay, or returns "" if it can be dropped.
func (u *uninstaller) reasonToKeepSchema(ctx context.Context) (reason string, err error) {
	// Another outbox may have been defined since the inspection.
	defined, err := definition.List(ctx, u.conn, u.outbox.StateSchema)
	if err != nil {
		return "", err
	}

	for _, other := range defined {
		if other.Slot != u.outbox.Slot {
			return "outbox " + other.Slot + " uses it", nil
		}
	}

	isDisposable, err := catalog.IsStateSchemaDisposable(ctx, u.conn, u.outbox)
	if err != nil || isDisposable {
		return "", err
	}

	return "setup did not create it, or it contains other objects", nil
}

func (u *uninstaller) dropSchema(ctx context.Context, tx pgx.Tx) error {
	tables := stateschema.Outbox(u.outbox.StateSchema).Tables()
	for i, name := range tables {
		tables[i] = u.outbox.StateTable(name).Sanitize()
	}

	const dropSQL = `DROP TABLE IF EXISTS %s; DROP FUNCTION IF EXISTS %[2]s.outbox_advance_sequence(); DROP SCHEMA %[2]s`

	script := fmt.Sprintf(dropSQL, strings.Join(tables, ", "), pg.QuoteIdentifier(u.outbox.StateSchema))
	if _, err := tx.Exec(ctx, script); err != nil {
		return fmt.Errorf("drop schema %s: %w", u.outbox.StateSchema, err)
	}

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
