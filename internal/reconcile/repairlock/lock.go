package repairlock

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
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
