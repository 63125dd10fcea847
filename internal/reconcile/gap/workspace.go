package gap

import (
	"context"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/poll"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile/identity"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile/repairlock"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/damage"
	"github.com/outbox-cdc/outbox-cdc/internal/store/leaderreport"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// Workspace is a connection that is prepared for comparisons. It leaves temporary tables and settings behind, so the
// connection must not be shared. Its fields never change: what a step finds out is in the value that the step returns.
type Workspace struct {
	Outbox   definition.Outbox
	Table    outboxtable.Table
	Conn     *pg.Conn
	Ledger   ledger.Ledger
	Damage   damage.Store
	Reports  leaderreport.Store
	Slot     SlotReader
	Progress *progress.Reporter
}

const comparisonSettingsSQL = `
	SET work_mem = '64MB';
	SET idle_in_transaction_session_timeout = '10s'`

// Open prepares conn for comparisons. It writes nothing.
func Open(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, reporter *progress.Reporter) (*Workspace, error) {
	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return nil, err
	}

	if err := pg.Exec(ctx, conn, "configure session", comparisonSettingsSQL); err != nil {
		return nil, err
	}

	receipts := ledger.New(conn, outbox)

	return &Workspace{
		Outbox:   outbox,
		Table:    table,
		Conn:     conn,
		Ledger:   receipts,
		Damage:   damage.New(conn, outbox),
		Reports:  leaderreport.New(conn, outbox),
		Slot:     SlotReader{outbox: outbox, conn: conn, log: receipts.Log, progress: reporter},
		Progress: reporter,
	}, nil
}

// OpenExclusive is [Open] for a caller that is going to act on its result. It takes the lock of package repairlock,
// which is held until conn is closed.
func OpenExclusive(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, reporter *progress.Reporter) (*Workspace, error) {
	s, err := Open(ctx, conn, outbox, reporter)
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

	return s, nil
}

// Exclusively runs work after [OpenExclusive] on an additional connection, and so leaves conn as it is.
func Exclusively(
	ctx context.Context, conn *pg.Conn, outbox definition.Outbox, log *slog.Logger, work func(*Workspace) error,
) error {
	reporter := progress.Start(log)
	defer reporter.Stop()

	conn, err := conn.Another(ctx)
	if err != nil {
		return err
	}
	defer conn.Release(ctx)

	s, err := OpenExclusive(ctx, conn, outbox, reporter)
	if err != nil {
		return err
	}

	return work(s)
}

// FindRows is the [ledger.RowFinder] of the table.
func (s *Workspace) FindRows(ctx context.Context, eventIDs []string) (map[string]bool, error) {
	return s.Table.Existing(ctx, s.Conn, eventIDs)
}

// ReadDamage returns the missing, lost and orphaned events, and whether the stream still has what it
// has acknowledged. If stream is nil, it returns only the damage that the ledger has recorded.
func (s *Workspace) ReadDamage(ctx context.Context, stream continuity.Stream) (items damage.List, c continuity.History, err error) {
	if c, err = continuity.Check(ctx, s.Ledger.Log, stream); err != nil {
		return nil, c, err
	}

	items, err = s.Damage.All(ctx, c)

	return items, c, err
}

// WaitForCurrentWriters reports whether the transactions that are writing to the table now have ended within
// the timeout. The rows of every commit so far are visible then.
func (s *Workspace) WaitForCurrentWriters(ctx context.Context, timeout time.Duration) (bool, error) {
	writers, err := s.Table.Writers(ctx, s.Conn)
	if err != nil {
		return false, err
	}

	return s.WaitForWriters(ctx, writers, timeout)
}

// WaitForWriters reports whether some transactions have ended within the timeout.
func (s *Workspace) WaitForWriters(ctx context.Context, writers outboxtable.Writers, timeout time.Duration) (bool, error) {
	if len(writers) == 0 {
		return true, nil
	}

	return poll.Until(ctx, timeout, poll.Interval, func() (bool, error) {
		now, err := s.Table.Writers(ctx, s.Conn)

		return writers.HaveEnded(now), err
	})
}

// Baseline is the first step of a comparison: the state of the ledger, the table and the publication
// before any row is read. Head is the end of the ledger at that time, so later steps can tell which
// deliveries a running leader has recorded since.
type Baseline struct {
	*Workspace

	State       ledger.SourceState
	Head        ledger.Head
	Fingerprint outboxtable.Fingerprint
}

// Begin begins a comparison. The candidates of an earlier one must no longer be used, because the
// connection has only one table for them.
//
// It fails with [fault.CodeTableReplaced] while the receipts name the rows of a former table, so no later step has to
// consider that.
func (s *Workspace) Begin(ctx context.Context) (base Baseline, err error) {
	base.Workspace = s

	if base.State, err = s.Ledger.Source.State(ctx); err != nil {
		return Baseline{}, err
	}
	if base.Head, err = s.Ledger.Log.Head(ctx); err != nil {
		return Baseline{}, err
	}

	if base.Fingerprint, err = outboxtable.ReadFingerprint(ctx, s.Conn, s.Outbox); err != nil {
		return Baseline{}, err
	}

	if base.State.NamesFormerTable(base.Fingerprint) {
		return Baseline{}, identity.FormerTableError(s.Outbox)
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

// RecordUnnamedLoss is called after the slot has certainly been interrupted. The missed events are recovered from the
// table, which is impossible if the application deletes its rows. In that case, it opens an incident, and returns true.
func (b Baseline) RecordUnnamedLoss(ctx context.Context) (bool, error) {
	// After a change of the event ID's type, no receipt may match a row.
	if !b.HasSameRowIdentity() {
		return false, nil
	}

	areDeleted, err := b.Ledger.Cleanup.OthersDeleteRows(ctx, b.FindRows)
	if err != nil || !areDeleted {
		return false, err
	}

	return true, b.Ledger.Incidents.RecordUnnamedLoss(ctx)
}
