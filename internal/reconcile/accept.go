package reconcile

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// acceptMissing implements [RecoverOptions.Accept].
func (c *comparison) acceptMissing(ctx context.Context, stream Stream, dryRun bool) (result RecoverResult, err error) {
	result.Slot = c.outbox.Slot

	if err := c.selectCandidates(ctx, c.sql(selectAllSQL)); err != nil {
		return result, err
	}
	if result.Replaced, err = c.waitForUsableSlot(ctx); err != nil {
		return result, err
	}

	verified, state, err := c.findMissing(ctx, stream)
	result.Accepted = verified.MissingCount
	if err != nil {
		return result, err
	}
	if dryRun {
		return result, nil
	}

	if err := c.acceptCandidates(ctx, state); err != nil {
		return result, err
	}
	if !result.Replaced {
		return result, nil
	}

	// Rows committed in the meantime are published.
	result.Queued, err = c.replaceSlot(ctx, stream, lockTimeout)

	return result, err
}

const acceptCandidatesSQL = `
	INSERT INTO {schema}.outbox_receipt (source, state, event_ids)
	SELECT $1::text, 'accepted', array_agg(event_id)
	FROM (SELECT event_id, row_number() OVER () / 10000 AS part FROM pg_temp.outbox_candidate) candidate
	GROUP BY part`

func (c *comparison) acceptCandidates(ctx context.Context, state receipt.Comparison) error {
	lastVoid, err := c.ledger.LastVoid(ctx)
	if err != nil {
		return err
	}

	if state.Outcome != receipt.Intact || lastVoid != (decode.Position{}) {
		if err := c.ledger.Rewind(ctx, state, receipt.Accepted); err != nil {
			return err
		}
	}

	if err := exec(ctx, c.conn, "accept rows", c.sql(acceptCandidatesSQL), c.outbox.Source); err != nil {
		return err
	}
	if err := c.ledger.RecordBackfill(ctx); err != nil {
		return err
	}

	return c.ledger.CloseGap(ctx)
}
