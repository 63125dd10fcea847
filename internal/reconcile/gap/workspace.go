package gap

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile/identity"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile/repairlock"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// Workspace is a connection that is prepared for comparisons. They leave temporary tables and settings
// behind, so the connection must not be shared.
type Workspace struct {
	conn     *pg.Conn
	outbox   definition.Outbox
	table    outboxtable.Table
	ledger   ledger.Ledger
	progress *progress.Reporter
}

const comparisonSettingsSQL = `
	SET work_mem = '64MB';
	SET idle_in_transaction_session_timeout = '10s'`

// open prepares conn for comparisons. It writes nothing.
func open(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, reporter *progress.Reporter) (*Workspace, error) {
	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return nil, err
	}

	if err := pg.Exec(ctx, conn, "configure session", comparisonSettingsSQL); err != nil {
		return nil, err
	}

	return &Workspace{conn: conn, outbox: outbox, table: table, ledger: ledger.New(conn, outbox), progress: reporter}, nil
}

// OpenExclusive prepares conn for a caller that is going to act on its comparisons. It takes the lock of
// package repairlock, which is held until conn is closed.
func OpenExclusive(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, reporter *progress.Reporter) (*Workspace, error) {
	w, err := open(ctx, conn, outbox, reporter)
	if err != nil {
		return nil, err
	}

	reporter.Begin("waiting for another recovery", 0)

	if err := repairlock.Acquire(ctx, conn, outbox); err != nil {
		return nil, err
	}

	// The lock may have been held by uninstall. A slot that is created after that would retain WAL forever.
	if outbox.Lifecycle != definition.Proposed {
		if _, err := definition.Reload(ctx, conn, outbox); err != nil {
			return nil, err
		}
	}

	return w, nil
}

// FindRows is the [ledger.RowFinder] of the table.
func (w *Workspace) FindRows(ctx context.Context, eventIDs []string) (map[string]bool, error) {
	return w.table.Existing(ctx, w.conn, eventIDs)
}

// Baseline is the state of the ledger, the table and the publication before a comparison reads any row.
// Head is the end of the ledger at that time, so the comparison can tell which deliveries a running
// leader has recorded since.
type Baseline struct {
	State       ledger.SourceState
	Head        ledger.Head
	Fingerprint outboxtable.Fingerprint

	workspace *Workspace
}

// Begin is like [Workspace.Begin] for a single comparison that takes no lock. conn must not be shared.
func Begin(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, reporter *progress.Reporter) (Baseline, error) {
	w, err := open(ctx, conn, outbox, reporter)
	if err != nil {
		return Baseline{}, err
	}

	return w.Begin(ctx)
}

// Begin returns the baseline for a comparison. The result of an earlier one must no longer be used,
// because the connection has only one table for its rows.
//
// It fails with [fault.CodeTableReplaced] while the receipts name the rows of a former table, so no later step has to
// consider that.
func (w *Workspace) Begin(ctx context.Context) (base Baseline, err error) {
	base.workspace = w

	if base.State, err = w.ledger.Source.State(ctx); err != nil {
		return Baseline{}, err
	}
	if base.Head, err = w.ledger.Log.Head(ctx); err != nil {
		return Baseline{}, err
	}

	if base.Fingerprint, err = outboxtable.ReadFingerprint(ctx, w.conn, w.outbox); err != nil {
		return Baseline{}, err
	}

	if base.State.NamesFormerTable(base.Fingerprint) {
		return Baseline{}, identity.FormerTableError(w.outbox)
	}

	return base, nil
}

// HasSameRowIdentity reports whether the event ID column and the row filter are those that the receipts and
// the reported gap refer to.
func (b Baseline) HasSameRowIdentity() bool {
	return b.State.Identifies(b.Fingerprint)
}

// IsInterrupted reports whether something has happened that may have made the slot miss rows, such as
// a failover, and the whole table has not been compared since.
func (b Baseline) IsInterrupted() bool {
	return b.State.Interruption != ledger.Uninterrupted
}

// RecordUnnamedLoss opens an incident, and returns true, if the application deletes its rows. Call it after a certain
// interruption, because no comparison can find a missed row that has been deleted.
func (b Baseline) RecordUnnamedLoss(ctx context.Context) (bool, error) {
	// After a change of the event ID's type, no receipt may match a row.
	if !b.HasSameRowIdentity() {
		return false, nil
	}

	return b.workspace.ledger.Incidents.RecordLossIfRowsAreDeleted(ctx, b.workspace.FindRows)
}
