package reconcile

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

const (
	slotPollInterval = 50 * time.Millisecond

	// maxCopyLagBytes limits the WAL that is decoded a second time to examine a backlog.
	maxCopyLagBytes = 512 << 20
)

// slotPatience is how long a leader is given to pass a barrier before its backlog is examined.
var slotPatience = 5 * time.Second

// writeBarrier returns an LSN after every transaction committed so far. The message is
// transactional because the server leaves other messages unflushed for seconds.
func (c *comparison) writeBarrier(ctx context.Context) (string, error) {
	c.progress.Begin("waiting for the slot", 0)

	var lsn string
	if err := c.conn.QueryRow(ctx, "SELECT pg_logical_emit_message(true, 'outbox-cdc', '')::text").Scan(&lsn); err != nil {
		return "", fmt.Errorf("write barrier to WAL: %w", err)
	}

	return lsn, nil
}

// slotProgress describes a slot relative to a barrier.
type slotProgress struct {
	active bool

	// lagBytes is the WAL between the slot and the barrier. It is zero once the slot has passed it.
	lagBytes int64

	// receiptNumber shows progress during a restore or a large transaction, when the slot stands still.
	receiptNumber int64
}

func (p slotProgress) passed() bool {
	return p.lagBytes == 0
}

const slotProgressSQL = `
	SELECT active,
	       greatest($2::pg_lsn - coalesce(confirmed_flush_lsn, '0/0'), 0)::bigint,
	       (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = $3)
	FROM pg_replication_slots
	WHERE slot_name = $1::text`

func (c *comparison) readSlotProgress(ctx context.Context, barrierLSN string) (slotProgress, error) {
	var p slotProgress

	err := c.conn.QueryRow(ctx, c.sql(slotProgressSQL), c.outbox.Slot, barrierLSN, c.outbox.Source).
		Scan(&p.active, &p.lagBytes, &p.receiptNumber)
	if errors.Is(err, pgx.ErrNoRows) {
		return p, fault.NewOperator(fault.CodeSlotMissing, "slot "+c.outbox.Slot+" does not exist", fault.HintRecover, nil)
	}
	if err != nil {
		return p, fmt.Errorf("read slot %s: %w", c.outbox.Slot, err)
	}

	return p, nil
}

const isSlotUnusableSQL = `
	SELECT NOT EXISTS (
		SELECT FROM pg_replication_slots
		WHERE slot_name = $1::text AND wal_status <> 'lost' AND NOT two_phase)`

func (c *comparison) isSlotUnusable(ctx context.Context) (unusable bool, err error) {
	if err := c.conn.QueryRow(ctx, isSlotUnusableSQL, c.outbox.Slot).Scan(&unusable); err != nil {
		return false, fmt.Errorf("read slot %s: %w", c.outbox.Slot, err)
	}

	return unusable, nil
}

// slotAccess specifies what waitForSlot may do instead of waiting for a leader.
type slotAccess struct {
	// peekIfFree allows reading an inactive slot. No forwarder can start in the meantime.
	peekIfFree bool

	// copyIfSlow allows reading a temporary copy of the slot while the leader has a backlog.
	copyIfSlow bool
}

// waitForSlot returns once every committed event that the slot delivers has a receipt or a dead
// letter, or is listed in pg_temp.outbox_pending. It fails if the leader makes no progress.
func (c *comparison) waitForSlot(ctx context.Context, access slotAccess) error {
	barrierLSN, err := c.writeBarrier(ctx)
	if err != nil {
		return err
	}

	var previous slotProgress
	startedAt := time.Now()
	advancedAt := startedAt

	_, err = poll(ctx, noTimeout, slotPollInterval, func() (bool, error) {
		slot, err := c.readSlotProgress(ctx, barrierLSN)
		if err != nil {
			return true, err
		}
		if slot.passed() {
			return true, nil
		}

		isSlow := time.Since(startedAt) > slotPatience && slot.lagBytes <= maxCopyLagBytes

		switch {
		case access.peekIfFree && !slot.active:
			// A forwarder may have acquired the slot just now.
			return retryOn(c.readPending(ctx, fromSlot), pgerrcode.ObjectInUse)

		case access.copyIfSlow && isSlow:
			// Without a free slot for the copy, keep waiting.
			access.copyIfSlow = false
			return retryOn(c.readPending(ctx, fromCopy), pgerrcode.ConfigurationLimitExceeded)

		case slot.lagBytes != previous.lagBytes || slot.receiptNumber != previous.receiptNumber:
			previous = slot
			advancedAt = time.Now()

		case time.Since(advancedAt) > stallTimeout:
			message := fmt.Sprintf("slot %s has made no progress for %s", c.outbox.Slot, stallTimeout)
			return false, fault.NewTransient(message, "outbox-cdc status", nil)
		}

		return false, nil
	})

	return err
}
