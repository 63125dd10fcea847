package provision

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/store"
)

// CodeReceiptPrivileges marks a role that cannot write receipts. That keeps a session from
// starting, but does not end one.
const CodeReceiptPrivileges = "receipt-privileges"

// checkReceipts reports what the receipts reveal about delivery, and what would weaken them.
func (fs *Findings) checkReceipts(ctx context.Context, conn *pgx.Conn, stream jsadmin.Reader, names config.Outbox) error {
	// A locked table is a finding, not a reason to hang.
	if _, err := conn.Exec(ctx, "SET lock_timeout = '3s'"); err != nil {
		return fmt.Errorf("set lock_timeout: %w", err)
	}

	delivery := store.For(names)
	ledger := delivery.Ledger(conn)

	state, err := ledger.SourceState(ctx)
	if err != nil {
		return err
	}
	if state.GapEvents > 0 {
		fs.AddError(store.GapError(state.GapEvents))
	}

	comparison, err := receipt.Compare(ctx, ledger, stream)
	if err != nil {
		return err
	}
	if comparison.Outcome == receipt.RolledBack {
		fs.warn(fault.CodeStreamRolledBack, "outbox-cdc start", "%s; a running forwarder republishes them", comparison.Err())
	} else {
		fs.AddError(comparison.Err())
	}

	index, err := delivery.SuggestAuditIndex(ctx, conn)
	if err != nil {
		return err
	}
	if index != "" {
		fs.warn("table-audit-index", index,
			"table %s has no index on a column that grows with time: the larger it gets, the later a gap is detected", names.Table)
	}

	return fs.checkEarlyDeletion(ctx, conn, delivery, comparison.Newest)
}

// checkEarlyDeletion warns if the row of an event that was just delivered is already gone.
func (fs *Findings) checkEarlyDeletion(ctx context.Context, conn *pgx.Conn, delivery store.Delivery, newest receipt.Receipt) error {
	if newest.Mark.EventID == "" || time.Since(newest.StoredAt) > store.SyncPeriod {
		return nil
	}

	return delivery.ReadRows(ctx, conn, []string{newest.Mark.EventID}, func(_ int, row *decode.Event) error {
		if row == nil {
			fs.warn("table-rows-deleted", "outbox-cdc start --retention 1h # instead of deleting rows in the application",
				"rows of %s are deleted right away: their events cannot be recovered if the slot or the stream loses them", delivery.Table)
		}

		return nil
	})
}
