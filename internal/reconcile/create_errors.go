package reconcile

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// explainSlotError adds a hint to an error from creating a replication slot. Creating a slot needs
// the REPLICATION attribute and room for two slots, because a temporary one is made first. It also
// waits for every open transaction that has written. Other errors are returned as they are.
func explainSlotError(ctx context.Context, w *workspace, err error, timeout time.Duration) error {
	server, readErr := catalog.ReadServer(ctx, w.conn)
	if readErr != nil {
		return err
	}

	switch pg.SQLState(err) {
	case pgerrcode.ConfigurationLimitExceeded:
		return fault.NewOperator(fault.CodeSlotsUsed, "creating a slot needs two free replication slots", rules.RaiseSlotsHint(server), err)
	case pgerrcode.InsufficientPrivilege:
		if server.CanReplicate {
			return slot.ExplainPluginError(err)
		}

		return fault.NewOperator(fault.CodeServerRole, "", rules.ReplicationHint(server), err)
	case pgerrcode.LockNotAvailable:
		return slotTimeoutError(ctx, w, timeout)
	default:
		return err
	}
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

// slotTimeoutError names the transaction that has kept the slot from being created in time.
func slotTimeoutError(ctx context.Context, w *workspace, timeout time.Duration) error {
	var blocker, fix string

	// The transaction may have ended in the meantime.
	err := w.conn.QueryRow(ctx, oldestWriterSQL).Scan(&blocker, &fix)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return fmt.Errorf("list open transactions: %w", err)
	}

	message := fmt.Sprintf("slot %s was not created within %s: blocked by an open transaction: %s", w.outbox.Slot, timeout, blocker)

	return fault.NewTransient(message, fix, nil)
}
