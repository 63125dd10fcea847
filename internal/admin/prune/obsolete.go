package prune

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// A receipt is obsolete once all of its rows are gone. At the end of a run, the ledger deletes those,
// and this file tells it which rows are left.

const noteDeletedSQL = `UPDATE pg_temp.outbox_listed SET is_deleted = true WHERE event_id = ANY ($1::text[]) AND partition = $2`

// noteDeleted records deletions from a partitioned table, for findRemaining.
func (p *pruner) noteDeleted(ctx context.Context, part *part, eventIDs []string) error {
	if !p.hasTimePartitions() {
		return nil
	}

	return pg.Exec(ctx, p.conn, "list deleted rows", noteDeletedSQL, binaryMode, eventIDs, part.oid)
}

// notDeletedSQL returns the events that this run has neither deleted nor dropped with one of the partitions $2.
const notDeletedSQL = `
	SELECT array_agg(wanted.id)
	FROM unnest($1::text[]) wanted (id)
	WHERE (SELECT bool_and(is_deleted OR partition = ANY ($2::oid[]))
	       FROM pg_temp.outbox_listed l
	       WHERE l.event_id = wanted.id) IS NOT TRUE`

// findRemaining is the [ledger.RowFinder] of the table. It does not search the partitions for rows that are
// known to be gone.
func (p *pruner) findRemaining(ctx context.Context, eventIDs []string) (map[string]bool, error) {
	if p.hasTimePartitions() {
		var oids []uint32

		for oid, part := range p.partitions {
			if part.state == dropped {
				oids = append(oids, oid)
			}
		}

		if err := p.conn.QueryRow(ctx, notDeletedSQL, binaryMode, eventIDs, oids).Scan(&eventIDs); err != nil {
			return nil, fmt.Errorf("look up deleted rows: %w", err)
		}
	}

	return p.table.Existing(ctx, p.conn, eventIDs)
}

// deleteObsoleteReceipts does nothing while the stream has lost messages: only the receipts can tell
// which events those were.
func (p *pruner) deleteObsoleteReceipts(ctx context.Context) error {
	p.progress.Begin("deleting obsolete receipts", 0)

	continuity, err := ledger.CheckContinuity(ctx, p.ledger.Log, p.stream)
	if err != nil || continuity.Outcome != ledger.Intact {
		return err
	}

	// DeleteObsolete stops at a page without an obsolete receipt, such as one of kept rows. This run
	// may have deleted rows beyond that, so it goes on up to the newest receipt that it has marked.
	for afterID := int64(0); ; {
		afterID, err = p.ledger.Pruning.DeleteObsolete(ctx, p.findRemaining, afterID, p.Retention)
		if err != nil || afterID == 0 || afterID >= p.lastPrunedID {
			return err
		}
	}
}
