package store

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Wait returns once every row committed before the call has a receipt or a dead letter. If the
// stream is given and reachable, it must also agree with the receipts. Wait returns a [GapError]
// if the slot has skipped rows, and a transient error after the timeout.
func (d Delivery) Wait(ctx context.Context, conn *pgx.Conn, stream *sink.Reader, timeout time.Duration) error {
	c, err := d.newComparison(ctx, conn)
	if err != nil {
		return err
	}
	defer c.close()

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	slot, err := c.awaitDelivery(ctx, stream)
	if err == nil {
		err = c.checkNoGap(ctx)
	}

	if err == nil || !errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return err
	}

	message := fmt.Sprintf("not everything was delivered within %s", timeout)
	if slot != nil && !slot.active {
		return fault.NewTransient(message+": no forwarder reads slot "+d.Slot, "outbox-cdc start", nil)
	}

	return fault.NewTransient(message+" through slot "+d.Slot, "outbox-cdc status", nil)
}

// awaitDelivery waits for the slot and for a restore. It returns the slot as last seen, or nil.
func (c *comparison) awaitDelivery(ctx context.Context, stream *sink.Reader) (last *slotProgress, err error) {
	barrierLSN, err := c.writeBarrier(ctx)
	if err != nil {
		return nil, err
	}

	_, err = poll(ctx, math.MaxInt64, slotPollInterval, func() (bool, error) {
		slot, err := c.readSlotProgress(ctx, barrierLSN)
		if err != nil {
			return false, err
		}
		last = &slot

		if !slot.passed() {
			return false, nil
		}

		return c.isStreamComplete(ctx, stream)
	})

	return last, err
}

// isStreamComplete reports whether no delivered event is known to be missing from the stream.
func (c *comparison) isStreamComplete(ctx context.Context, stream *sink.Reader) (bool, error) {
	if stream != nil {
		state, err := receipt.Compare(ctx, c.ledger, stream)
		if err == nil && state.Outcome != receipt.Intact {
			return false, nil
		}
	}

	lastVoid, err := c.ledger.LastVoid(ctx)

	return lastVoid == decode.Position{}, err
}

// checkNoGap does not rely on the leader's last audit, which may be a minute old.
func (c *comparison) checkNoGap(ctx context.Context) error {
	state, err := c.ledger.SourceState(ctx)
	if err != nil {
		return err
	}

	result, err := c.findGap(ctx, state.AuditCursor, slotAccess{peekIfFree: true, copyIfSlow: true})
	if err != nil || result.GapEvents == 0 {
		return err
	}

	state.GapEvents = result.GapEvents
	if result.Full {
		state.AuditCursor = nil
	}
	if err := c.ledger.SaveAudit(ctx, state); err != nil {
		return err
	}

	return GapError(result.GapEvents)
}
