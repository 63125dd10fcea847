package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

const (
	defaultSlotTimeout = 30 * time.Second

	// failoverVersion is the first version of PostgreSQL that has failover slots.
	failoverVersion = 17
)

// The function is qualified because a printed plan runs under the user's search_path.
const (
	createSlotSQL         = `SELECT pg_catalog.pg_create_logical_replication_slot(%s, 'pgoutput')`
	createFailoverSlotSQL = `SELECT pg_catalog.pg_create_logical_replication_slot(%s, 'pgoutput', failover => true)`
)

// CreateSlot creates the outbox's slot, and returns [ResultCreated] or [ResultExists]. A missing
// publication is an error, and so is an existing slot that cannot deliver events.
//
// PostgreSQL first waits for all transactions that have written, in any database. After
// opts.SlotTimeout, CreateSlot returns a transient error that names one of them.
func CreateSlot(ctx context.Context, conn *pgx.Conn, opts Options) (string, error) {
	inst, err := catalog.Inspect(ctx, conn, opts.Outbox)
	if err != nil {
		return "", err
	}

	if inst.Slot != nil {
		return ResultExists, check.SlotFault(inst)
	}

	if inst.Publication == nil {
		message := fmt.Sprintf("publication %s does not exist", opts.Publication)
		return "", fault.NewOperator(fault.CodePublicationMissing, message, "outbox-cdc publication create", nil)
	}
	if err := check.Installation(inst).About(fault.ComponentServer).Fault(); err != nil {
		return "", err
	}

	action := planSlot(conn, inst, opts)
	if err := action.apply(ctx); err != nil {
		return "", err
	}

	return action.Result, nil
}

// DropSlot drops a slot, and with it the events that it has not delivered. It returns an error if
// the slot is missing, is in use, or cannot belong to an outbox in this database.
func DropSlot(ctx context.Context, conn *pgx.Conn, name string) error {
	slot, err := catalog.ReadSlot(ctx, conn, name)
	if err != nil {
		return err
	}
	if slot == nil {
		return fault.NewOperator(fault.CodeSlotMissing, fmt.Sprintf("slot %s does not exist", name), fault.HintRecover, nil)
	}

	server, err := catalog.ReadServer(ctx, conn)
	if err != nil {
		return err
	}
	if err := check.ForeignSlot(slot, server.Database); err != nil {
		return err
	}

	if _, err := conn.Exec(ctx, "SELECT pg_drop_replication_slot($1)", name); err != nil {
		return fmt.Errorf("drop slot %s: %w", name, err)
	}

	return nil
}

func planSlot(conn *pgx.Conn, inst *catalog.Installation, opts Options) *Action {
	if inst.Slot != nil {
		return existing(PartSlot, opts.Slot)
	}

	template := createSlotSQL
	if opts.Failover && inst.Server.MajorVersion >= failoverVersion {
		template = createFailoverSlotSQL
	}
	sql := fmt.Sprintf(template, pg.QuoteLiteral(opts.Slot))

	return &Action{
		Part:   PartSlot,
		Name:   opts.Slot,
		Result: ResultMissing,
		SQL:    sql + ";\n",
		create: func(ctx context.Context) error { return execCreateSlot(ctx, conn, inst.Server, sql, opts) },
	}
}

// planFilledSlot is like planSlot, but the slot begins with the rows that have no receipt. Those
// include the rows that are committed while setup is running.
func (p *Plan) planFilledSlot(inst *catalog.Installation) *Action {
	action := planSlot(p.conn, inst, p.opts)
	action.create = p.createFilledSlot

	// A slot that is created by SQL could not deliver the chosen rows first.
	if p.hasOldRows {
		action.SQL = ""
	}

	return action
}

func (p *Plan) createFilledSlot(ctx context.Context) error {
	// Queued rows would vanish if an existing publication omitted the replay table.
	if p.opts.Backfill != "" || p.hasBackfill {
		if err := check.Recoverable(ctx, p.conn, p.opts.Outbox); err != nil {
			return err
		}
	}

	timeout := cmp.Or(p.opts.SlotTimeout, defaultSlotTimeout)

	created, err := reconcile.CreateSlot(ctx, p.conn, p.opts.Outbox, reconcile.SlotOptions{
		Timeout:  timeout,
		Failover: p.opts.Failover,
		Postgres: p.opts.Postgres,
		Log:      p.opts.Log,
	})

	switch {
	case pg.SQLState(err) == pgerrcode.ConfigurationLimitExceeded:
		return slotsUsedError(p.Server, "the first setup needs two free replication slots", err)
	case pg.SQLState(err) == pgerrcode.InsufficientPrivilege && !p.canReplicate(ctx):
		return slotDeniedError(p.Server, err)
	case pg.SQLState(err) == pgerrcode.LockNotAvailable:
		return slotTimeoutError(ctx, p.conn, p.opts.Slot, timeout)
	case err == nil && !created:
		return errExists
	default:
		return err
	}
}

// execCreateSlot runs the statement that creates the slot, and explains its failure. A timeout
// cancels the statement on the server, so no slot is left behind.
func execCreateSlot(ctx context.Context, conn *pgx.Conn, server catalog.Server, sql string, opts Options) error {
	timeout := cmp.Or(opts.SlotTimeout, defaultSlotTimeout)
	createCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	_, err := conn.Exec(createCtx, sql)
	timedOut := createCtx.Err() != nil && ctx.Err() == nil

	switch {
	case err == nil:
		return nil

	case pg.SQLState(err) == pgerrcode.ConfigurationLimitExceeded:
		return slotsUsedError(server, "all replication slots of the server are in use", err)

	case pg.SQLState(err) == pgerrcode.InsufficientPrivilege:
		return slotDeniedError(server, err)

	case timedOut && !conn.IsClosed():
		return slotTimeoutError(ctx, conn, opts.Slot, timeout)

	default:
		return fmt.Errorf("create slot %s: %w", opts.Slot, err)
	}
}

// canReplicate reports whether the role may use slots. It is true if that cannot be determined.
func (p *Plan) canReplicate(ctx context.Context) bool {
	limits, err := catalog.ReadReplicationLimits(ctx, p.conn)

	return err != nil || limits.CanReplicate
}

func slotDeniedError(server catalog.Server, err error) error {
	return fault.NewOperator(fault.CodeServerRole, "create the slot", server.ReplicationHint(), err)
}

func slotsUsedError(server catalog.Server, message string, err error) error {
	return fault.NewOperator(fault.CodeSlotsUsed, message, server.RaiseSlotsHint(), err)
}

// oldestWriterSQL describes the oldest transaction that has written, and how to end it. It orders
// by transaction ID because the start times of other roles' transactions may be hidden.
const oldestWriterSQL = `
	WITH writer AS (
		SELECT transactionid AS xid,
		       format('pid %s, role %s, application %s, open for %s',
		              pid, usename, application_name, date_trunc('second', clock_timestamp() - xact_start)) AS description,
		       format('SELECT pg_terminate_backend(%s); -- as %s, if you cannot wait for it', pid, usename) AS fix
		FROM pg_locks
		LEFT JOIN pg_stat_activity USING (pid)
		WHERE locktype = 'transactionid' AND granted AND pid <> pg_backend_pid()
		UNION ALL
		SELECT transaction,
		       format('prepared transaction %L of %s, open for %s',
		              gid, owner, date_trunc('second', clock_timestamp() - prepared)),
		       format('ROLLBACK PREPARED %L; -- as %I, only if it was abandoned', gid, owner)
		FROM pg_prepared_xacts
	)
	SELECT description, fix
	FROM writer
	ORDER BY age(xid) DESC
	LIMIT 1`

func slotTimeoutError(ctx context.Context, conn *pgx.Conn, slot string, timeout time.Duration) error {
	var blocker, fix string

	// The transaction may have ended in the meantime.
	err := conn.QueryRow(ctx, oldestWriterSQL).Scan(&blocker, &fix)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return fmt.Errorf("list open transactions: %w", err)
	}

	message := fmt.Sprintf("slot %s was not created within %s: blocked by an open transaction: %s", slot, timeout, blocker)

	return fault.NewTransient(message, fix, nil)
}
