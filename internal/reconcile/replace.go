package reconcile

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

const (
	// lockTimeout is how long the replacement of a slot waits for open transactions.
	lockTimeout = 10 * time.Minute

	lockRetryInterval = 2 * time.Second
)

const (
	createTemporarySlotSQL = `
		SELECT pg_create_logical_replication_slot($1::text::name, 'pgoutput', true)
		FROM set_config('lock_timeout', $2::text, false)`

	advanceSlotSQL = `SELECT pg_replication_slot_advance($1::text::name, $2::text::pg_lsn)`
	persistSlotSQL = `SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, false)`
)

// replaceSlot creates a slot that begins with the rows of the gap, and returns their number. It
// waits up to slotTimeout for open transactions. The stream is nil if nothing has been published.
//
// The slot is temporary until the last step, so no forwarder can start too early and an
// interruption leaves nothing behind. It has its own connection because PostgreSQL drops a
// temporary slot at any error in its session.
func (c *comparison) replaceSlot(ctx context.Context, stream Stream, slotTimeout time.Duration) (queued int64, err error) {
	c.progress.Begin("creating the slot, which waits for open transactions", 0)

	err = onSecondConn(ctx, c.conn, nil, func(conn *pgx.Conn) error {
		if err := c.dropSlot(ctx, conn); err != nil {
			return err
		}

		temporary := fmt.Sprintf("outbox_recover_%d", conn.PgConn().PID())
		timeout := strconv.FormatInt(slotTimeout.Milliseconds(), 10)
		if err := exec(ctx, conn, "create slot "+temporary, createTemporarySlotSQL, temporary, timeout); err != nil {
			return err
		}

		var startLSN string
		err := pgx.BeginFunc(ctx, c.conn, func(tx pgx.Tx) (err error) {
			startLSN, queued, err = c.queueForNewSlot(ctx, tx, stream)
			if err != nil {
				return err
			}

			return c.checkSlotAbsent(ctx, tx)
		})
		if err != nil {
			return err
		}

		if err := exec(ctx, conn, "advance slot "+temporary, advanceSlotSQL, temporary, startLSN); err != nil {
			return err
		}

		return exec(ctx, conn, "create slot "+c.outbox.Slot, persistSlotSQL, temporary, c.outbox.Slot)
	})

	if pg.SQLState(err) == pgerrcode.DuplicateObject {
		return 0, c.slotRecreatedError()
	}

	return queued, err
}

const slotExistsSQL = `SELECT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1::text)`

// checkSlotAbsent fails if the slot has been recreated, as Patroni does with a permanent slot. That
// slot would deliver the newest rows twice if the queue were committed.
func (c *comparison) checkSlotAbsent(ctx context.Context, tx pgx.Tx) error {
	var exists bool
	if err := tx.QueryRow(ctx, slotExistsSQL, c.outbox.Slot).Scan(&exists); err != nil {
		return fmt.Errorf("read slot %s: %w", c.outbox.Slot, err)
	}

	if exists {
		return c.slotRecreatedError()
	}

	return nil
}

// slotRecreatedError is transient: the next attempt keeps that slot and queues the rows it skipped.
func (c *comparison) slotRecreatedError() error {
	return &fault.Error{
		Class: fault.Transient,
		Code:  fault.CodeRecoverIncomplete,
		What:  fmt.Sprintf("another program created slot %s while it was being replaced: run recover again", c.outbox.Slot),
		Hint:  fault.HintRecover,
	}
}

const dropSlotSQL = `
	SELECT pg_drop_replication_slot(slot_name)
	FROM pg_replication_slots
	WHERE slot_name = $1::text`

// dropSlot drops the unusable slot if it exists. It retries, because a forwarder holds even such
// a slot for a moment whenever it attempts to start.
func (c *comparison) dropSlot(ctx context.Context, conn *pgx.Conn) error {
	dropped, err := poll(ctx, stallTimeout, slotPollInterval, func() (bool, error) {
		err := exec(ctx, conn, "drop slot "+c.outbox.Slot, dropSlotSQL, c.outbox.Slot)
		return retryOn(err, pgerrcode.ObjectInUse)
	})
	if err != nil {
		return err
	}

	if !dropped {
		message := fmt.Sprintf("slot %s has to be replaced, but is still in use", c.outbox.Slot)

		return fault.NewTransient(message, "stop its forwarder", nil)
	}

	return nil
}

// selectWrittenSinceSQL selects the rows written by transaction $1 or a later one. It only narrows
// the search: receipts decide. The age of a row wraps around after two billion transactions.
const selectWrittenSinceSQL = `
	INSERT INTO pg_temp.outbox_candidate
	SELECT {event_id}
	FROM {outbox} o
	WHERE {row_filter} AND {event_id} <> ''
	  AND age(o.xmin) BETWEEN -1000000000 AND age($1::text::xid)`

// queueForNewSlot queues all rows of the gap. A slot that starts at startLSN
// delivers them first, followed by every row committed later.
func (c *comparison) queueForNewSlot(
	ctx context.Context, tx pgx.Tx, stream Stream,
) (startLSN string, queued int64, err error) {
	lastSeq, err := c.readUnreceipted(ctx, stream)
	if err != nil {
		return "", 0, err
	}

	var oldestOpenXID string
	if err := tx.QueryRow(ctx, "SELECT pg_snapshot_xmin(pg_current_snapshot())::xid::text").Scan(&oldestOpenXID); err != nil {
		return "", 0, fmt.Errorf("read open transactions: %w", err)
	}

	// Queue most rows while writers continue.
	queued, err = c.queueGap(ctx, tx, selectUnsettledSQL, c.outbox.Source)
	if err != nil {
		return "", 0, err
	}

	c.progress.Begin("waiting for a lock on the table", 0)
	if err := c.lockOutbox(ctx, tx); err != nil {
		return "", 0, err
	}
	if err := c.checkNothingPublishedAfter(ctx, stream, lastSeq); err != nil {
		return "", 0, err
	}

	// Under the lock, every row written before this LSN is committed and visible.
	if err := tx.QueryRow(ctx, "SELECT pg_current_wal_insert_lsn()::text").Scan(&startLSN); err != nil {
		return "", 0, fmt.Errorf("read the end of the WAL: %w", err)
	}

	late, err := c.queueGap(ctx, tx, selectWrittenSinceSQL, oldestOpenXID)
	if err != nil {
		return "", 0, err
	}

	return startLSN, queued + late, c.ledger.CloseGap(ctx)
}

func (c *comparison) queueGap(ctx context.Context, tx pgx.Tx, statement string, args ...any) (int64, error) {
	if err := c.selectCandidates(ctx, c.sql(statement), args...); err != nil {
		return 0, err
	}
	if err := c.narrowToGap(ctx); err != nil {
		return 0, err
	}

	return c.queueCandidates(ctx, tx, outboxtable.ReasonRecover)
}

// checkNothingPublishedAfter fails if a forwarder is still publishing what it read from the old slot.
func (c *comparison) checkNothingPublishedAfter(ctx context.Context, stream Stream, sequence uint64) error {
	if stream == nil {
		return nil
	}

	status, err := stream.Status(ctx)
	if err != nil {
		return err
	}

	published := false
	observe := func(*jsadmin.MessageInfo) { published = true }

	if err := c.readMessages(ctx, stream, sequence+1, status.LastSequence, observe); err != nil {
		return err
	}
	if published {
		return &fault.Error{
			Class: fault.Transient,
			Code:  fault.CodeRecoverIncomplete,
			What:  fmt.Sprintf("a forwarder was still publishing from the old slot %s", c.outbox.Slot),
			Hint:  "stop that forwarder, then run recover again",
		}
	}

	return nil
}

const lockOutboxSQL = `
	SET LOCAL lock_timeout = '1s';
	LOCK TABLE {outbox} IN SHARE MODE`

// lockOutbox blocks writers until tx ends. A waiting lock request blocks them too, so it makes
// short attempts with pauses in between.
func (c *comparison) lockOutbox(ctx context.Context, tx pgx.Tx) error {
	locked, err := poll(ctx, lockTimeout, lockRetryInterval, func() (bool, error) {
		err := pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error {
			_, err := savepoint.Exec(ctx, c.sql(lockOutboxSQL))
			return err
		})

		return retryOn(err, pgerrcode.LockNotAvailable)
	})
	if err != nil {
		return fmt.Errorf("lock %s: %w", c.outbox.Table, err)
	}

	if !locked {
		message := fmt.Sprintf("transactions have kept table %s locked for %s", c.outbox.Table, lockTimeout)

		return fault.NewTransient(message, "SELECT pid, xact_start, query FROM pg_stat_activity ORDER BY xact_start", nil)
	}

	return nil
}
