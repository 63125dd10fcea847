package repairlock

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/poll"
)

const (
	// tryLockSQL also makes the server notice a killed client soon, and release its lock.
	tryLockSQL = `
		SELECT pg_try_advisory_lock(hashtext('outbox-cdc recover'), hashtext($1::text))
		FROM set_config('client_connection_check_interval', '200ms', false)`

	tryTransactionLockSQL = `SELECT pg_try_advisory_xact_lock(hashtext('outbox-cdc recover'), hashtext($1::text))`
)

// Acquire keeps recoveries and repairs away from a slot until conn is closed. It waits up to 30 seconds
// for one that is running.
func Acquire(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	locked, err := poll.Until(ctx, poll.StallTimeout, 100*time.Millisecond, func() (locked bool, err error) {
		err = conn.QueryRow(ctx, tryLockSQL, outbox.Slot).Scan(&locked)

		return locked, err
	})
	if err != nil {
		return fmt.Errorf("lock slot %s: %w", outbox.Slot, err)
	}

	if !locked {
		return FindBlocker(ctx, conn, outbox).Explain(fmt.Sprintf("slot %s could not be locked within %s", outbox.Slot, poll.StallTimeout))
	}

	return nil
}

// TryInTransaction takes the lock until the end of the transaction that conn is in. It returns false if another
// session has the lock.
func TryInTransaction(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (bool, error) {
	return pg.QueryValue[bool](ctx, conn, "lock slot "+outbox.Slot, tryTransactionLockSQL, outbox.Slot)
}

// Blocker is a session or a prepared transaction that delays a repair. It can belong to any role,
// because neither an advisory lock nor an open transaction needs a privilege.
type Blocker struct {
	// Reason is a clause that names the role and the PID.
	Reason string

	// Fix is the statement that ends the blocker. It is empty for what appears to be a repair in progress.
	Fix string
}

// Explain returns the error of a step that has given up waiting. The blocker is nil if it has ended in the meantime.
func (b *Blocker) Explain(message string) error {
	const hint = "wait until it has finished"

	switch {
	case b == nil:
		return fault.NewTransient(message, hint, nil)
	case b.Fix == "":
		return fault.NewTransient(message+": "+b.Reason, hint, nil)
	default:
		return fault.NewTransient(message+": "+b.Reason, b.Fix, nil)
	}
}

// FindBlocker returns what keeps a repair of the outbox from beginning, or a running one from creating its
// slot. It returns nil if there is nothing of the kind, or if that cannot be read. It may block for a second.
func FindBlocker(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) *Blocker {
	holder := FindHolder(ctx, conn, outbox)

	if isRepair := holder != nil && holder.Fix == ""; isRepair {
		if transaction := findTransaction(ctx, conn, outbox, lockOwner.delaysDraft); transaction != nil {
			return transaction
		}
	}

	return holder
}

// FindHolder returns the other session that holds the lock of [Acquire], or nil.
func FindHolder(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) *Blocker {
	for _, owner := range readLockOwners(ctx, conn, outbox) {
		if !owner.HoldsRepairLock {
			continue
		}

		holder := &Blocker{Reason: "the advisory lock for repairs is held by " + owner.describe()}

		// Any client can choose this name, so the name decides only whether to suggest ending the session.
		if !strings.HasPrefix(owner.Application, "outbox-cdc ") {
			holder.Fix = owner.fix()
		}

		return holder
	}

	return nil
}

// FindWriter returns the oldest transaction for which a new slot would have to wait, or nil. It may block for a second.
func FindWriter(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) *Blocker {
	return findTransaction(ctx, conn, outbox, lockOwner.wouldDelayDraft)
}

// minBlockerAge keeps the short transactions of a busy server from being blamed.
const minBlockerAge = time.Second

// findTransaction returns the oldest transaction that matches in two readings, or nil. It cannot go by the
// start times instead, because those of other roles may be hidden.
func findTransaction(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, matches func(lockOwner) bool) *Blocker {
	wasOpen := map[string]bool{}

	for _, owner := range readLockOwners(ctx, conn, outbox) {
		if matches(owner) {
			wasOpen[owner.Transaction] = true
		}
	}

	if len(wasOpen) == 0 {
		return nil
	}

	select {
	case <-time.After(minBlockerAge):
	case <-ctx.Done():
		return nil
	}

	owners := readLockOwners(ctx, conn, outbox)

	oldest := slices.IndexFunc(owners, func(owner lockOwner) bool { return matches(owner) && wasOpen[owner.Transaction] })
	if oldest < 0 {
		return nil
	}

	return &Blocker{Reason: "a transaction is still open: " + owners[oldest].describe(), Fix: owners[oldest].fix()}
}

// lockOwner is a session or a prepared transaction, as a row of lockOwnersSQL describes it.
type lockOwner struct {
	// Transaction is the virtual transaction ID.
	Transaction string

	// A prepared transaction has a GID instead of a PID.
	PID         int32
	GID         string
	Role        string
	Application string

	HoldsRepairLock bool
	HasWritten      bool
	LocksTable      bool

	// IsAwaited means that a draft of a slot waits for this transaction, and HasDraft that there is any draft.
	IsAwaited bool
	HasDraft  bool
}

// lockOwnersSQL lists the owners of locks, oldest first. It takes the names of the slot ($1) and of the table ($2).
const lockOwnersSQL = `
	WITH other_lock AS (
		SELECT *, database = (SELECT oid FROM pg_database WHERE datname = current_database()) AS is_local
		FROM pg_locks
		WHERE pid IS DISTINCT FROM pg_backend_pid()
	), draft AS (
		SELECT active_pid AS pid
		FROM pg_replication_slots
		WHERE temporary AND slot_name = 'outbox_cdc_' || active_pid AND database = current_database()
	), owner AS (
		SELECT virtualtransaction, pid,
		       max(age(transactionid)) AS xid_age,
		       bool_or(locktype = 'advisory' AND is_local AND objsubid = 2
		               AND classid = hashtext('outbox-cdc recover')::oid AND objid = hashtext($1::text)::oid) AS holds_repair_lock,
		       bool_or(mode = 'RowExclusiveLock' AND is_local
		               AND (relation = to_regclass($2::text)
		                    OR relation IN (SELECT relid FROM pg_partition_tree(to_regclass($2::text))))) AS locks_table,
		       bool_or(transactionid IN (SELECT transactionid FROM other_lock JOIN draft USING (pid) WHERE NOT granted)) AS is_awaited,
		       array_agg(transactionid) AS xids
		FROM other_lock
		WHERE granted
		GROUP BY virtualtransaction, pid
	)
	SELECT virtualtransaction, coalesce(owner.pid, 0), coalesce(prepared.gid, ''),
	       coalesce(usename, prepared.owner, '')::text, coalesce(application_name, ''),
	       holds_repair_lock IS TRUE, xid_age IS NOT NULL, locks_table IS TRUE, is_awaited IS TRUE, EXISTS (SELECT FROM draft)
	FROM owner
	LEFT JOIN pg_stat_activity USING (pid)
	LEFT JOIN pg_prepared_xacts prepared ON prepared.transaction = ANY (xids)
	ORDER BY is_awaited IS TRUE DESC, xid_age DESC NULLS LAST, xact_start`

// readLockOwners returns nil if it fails, because its result only improves a message.
func readLockOwners(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) []lockOwner {
	owners, _ := pg.Collect[lockOwner](ctx, conn, lockOwnersSQL, outbox.Slot, outbox.Table.Sanitize())

	return owners
}

// delaysDraft reports whether a slot that is being created waits for this transaction.
func (o lockOwner) delaysDraft() bool {
	return o.IsAwaited || (o.HasDraft && o.LocksTable)
}

// wouldDelayDraft reports whether a slot that is created now would wait for this transaction.
func (o lockOwner) wouldDelayDraft() bool {
	return o.HasWritten || o.LocksTable
}

func (o lockOwner) describe() string {
	if o.PID == 0 {
		return fmt.Sprintf("prepared transaction %q, role %s", o.GID, o.Role)
	}

	return fmt.Sprintf("PID %d, role %s, application %q", o.PID, o.Role, o.Application)
}

func (o lockOwner) fix() string {
	if o.PID == 0 {
		return fmt.Sprintf("ROLLBACK PREPARED %s; -- as %q, only if it was abandoned", pg.QuoteLiteral(o.GID), o.Role)
	}

	return fmt.Sprintf("SELECT pg_terminate_backend(%d); -- as %q, if you cannot wait for it", o.PID, o.Role)
}
