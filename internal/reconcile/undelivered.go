package reconcile

import (
	"context"
	"errors"
	"slices"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/slot"
)

// CountUndelivered returns the number of events that have been committed, but are not in the stream: the
// rows that are not settled, the owed events, and those in the slot whose rows are gone. It changes
// nothing. The stream may be nil; what it has lost is then not counted.
func CountUndelivered(ctx context.Context, conn *pg.Conn, stream Stream, outbox config.Outbox) (int64, error) {
	conn, err := conn.Another(ctx)
	if err != nil {
		return 0, err
	}
	defer conn.Release(ctx)

	if err := WaitForReceipts(ctx, conn, outbox); err != nil {
		return 0, err
	}

	c, err := newComparison(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return 0, err
	}

	if err := c.selectUnsettled(ctx, c.wholeTable()); err != nil {
		return 0, err
	}

	if err := c.selectSlotContents(ctx); err != nil {
		return 0, err
	}

	if err := c.ruleOutUnreceipted(ctx, stream); err != nil {
		return 0, err
	}

	if _, err := c.candidates.ruleOut(ctx, c.ledger.Settled(ctx, 0), found, reported); err != nil {
		return 0, err
	}

	var state receipt.Comparison
	if stream != nil {
		if state, err = receipt.Compare(ctx, c.ledger, stream); err != nil {
			return 0, err
		}
	}

	debt, err := c.ledger.Debt(ctx, state)

	return c.candidates.count(found, reported) + debt.Events(), err
}

// HasUndeliveredRows reports whether some row has neither a receipt nor a message. Unlike [CountUndelivered], it
// is for an outbox without a leader, and ignores the slot. It needs a connection of its own. The stream may be nil.
func HasUndeliveredRows(ctx context.Context, conn *pg.Conn, stream Stream, outbox config.Outbox) (bool, error) {
	c, err := newComparison(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return false, err
	}

	if err := c.selectUnsettled(ctx, c.wholeTable()); err != nil {
		return false, err
	}

	if err := c.ruleOutUnreceipted(ctx, stream); err != nil {
		return false, err
	}

	return c.candidates.count(found) > 0, nil
}

// selectSlotContents adds the events that only the slot has to the candidates.
func (c *comparison) selectSlotContents(ctx context.Context) error {
	const pageSize = 10_000

	info, err := slot.Read(ctx, c.conn, c.outbox.Slot)
	if err != nil || info.Health() != slot.Usable {
		return err
	}

	var (
		page    []string
		pageErr error
	)

	flush := func() {
		existing, err := c.findRows(ctx, page)
		hasRow := func(id string) bool { return existing[id] }

		pageErr = errors.Join(pageErr, err, c.candidates.add(ctx, found, slices.DeleteFunc(page, hasRow)))
		page = nil
	}

	err = slot.PeekCopy(ctx, c.conn, c.outbox, func(eventID string, _ pglogrepl.LSN) {
		page = append(page, eventID)
		if len(page) == pageSize && pageErr == nil {
			flush()
		}
	})
	if slot.IsUnreadable(err) {
		return nil
	}
	if err != nil {
		return err
	}

	flush()

	return pageErr
}
