package reconcile

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// Wait returns once every row committed before the call has a receipt or a dead letter. If the
// stream is given and reachable, it must also agree with the receipts.
//
// Wait returns a [receipt.GapError] if the slot has skipped rows. After the timeout it returns a
// transient error, unless the stream is missing or was recreated.
func Wait(ctx context.Context, conn *pgx.Conn, stream *jsadmin.Reader, outbox config.Outbox, timeout time.Duration) error {
	if err := check.Deliverable(ctx, conn, outbox); err != nil {
		return err
	}

	outbox, err := receipt.ResolveSource(ctx, conn, outbox)
	if err != nil {
		return err
	}

	c, err := newComparison(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return err
	}

	waitCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	slot, err := c.waitForDelivery(waitCtx, stream)
	if err == nil {
		err = c.checkNoGap(waitCtx)
	}

	if err == nil || !errors.Is(waitCtx.Err(), context.DeadlineExceeded) {
		return err
	}

	// This is reported only now, because a forwarder with --recover might have repaired it in time.
	ctx, cancelCheck := context.WithTimeout(ctx, time.Second)
	defer cancelCheck()

	if err := c.streamDamage(ctx, stream); err != nil {
		return err
	}

	message := fmt.Sprintf("not everything was delivered within %s", timeout)
	if slot != nil && !slot.active {
		return fault.NewTransient(message+": no forwarder reads slot "+outbox.Slot, "outbox-cdc start", nil)
	}

	return fault.NewTransient(message+" through slot "+outbox.Slot, "outbox-cdc status", nil)
}

// waitForDelivery waits for the slot and for a restore. It returns the slot as last seen, or nil.
func (c *comparison) waitForDelivery(ctx context.Context, stream *jsadmin.Reader) (last *slotProgress, err error) {
	barrierLSN, err := c.writeBarrier(ctx)
	if err != nil {
		return nil, err
	}

	_, err = poll(ctx, noTimeout, slotPollInterval, func() (bool, error) {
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
func (c *comparison) isStreamComplete(ctx context.Context, stream *jsadmin.Reader) (bool, error) {
	if c.streamDamage(ctx, stream) != nil {
		return false, nil //nolint:nilerr // A forwarder may still repair the stream.
	}

	lastVoid, err := c.ledger.LastVoid(ctx)

	return lastVoid == decode.Position{}, err
}

// streamDamage returns an error if the stream is known to be missing, rolled back or recreated.
// An unreachable stream is not an error, because the receipts suffice.
func (c *comparison) streamDamage(ctx context.Context, stream *jsadmin.Reader) error {
	if stream == nil {
		return nil
	}

	state, err := receipt.Compare(ctx, c.ledger, stream)

	switch {
	case err == nil:
		return state.Err()
	case fault.Classify(err).Code == fault.CodeStreamMissing:
		return err
	default:
		return nil
	}
}

// checkNoGap does not rely on the leader's last audit, which may be a minute old.
func (c *comparison) checkNoGap(ctx context.Context) error {
	state, err := c.ledger.SourceState(ctx)
	if err != nil {
		return err
	}

	result, err := c.findGap(ctx, state.AuditCursor, slotAccess{peekIfFree: true, copyIfSlow: true})
	if err != nil {
		return err
	}
	if result.GapEvents == 0 {
		return nil
	}

	state.GapEvents = result.GapEvents
	if result.Full {
		state.AuditCursor = nil
	}
	if err := c.ledger.SaveAudit(ctx, state); err != nil {
		return err
	}

	return receipt.GapError(result.GapEvents)
}
