package reconcile

import (
	"context"
	"log/slog"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile/gap"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// repairer works on one outbox, through a connection that holds the lock of package repairlock.
type repairer struct {
	conn      *pg.Conn
	outbox    definition.Outbox
	ledger    ledger.Ledger
	workspace *gap.Workspace
	progress  *progress.Reporter
}

// newRepairer takes the lock, which is held until conn is closed.
func newRepairer(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, reporter *progress.Reporter) (repairer, error) {
	workspace, err := gap.OpenExclusive(ctx, conn, outbox, reporter)

	return repairer{conn: conn, outbox: outbox, ledger: ledger.New(conn, outbox), workspace: workspace, progress: reporter}, err
}

// withRepairer runs work on an additional connection, and so leaves conn as it is.
func withRepairer(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, log *slog.Logger, work func(repairer) error) error {
	reporter := progress.Start(log)
	defer reporter.Stop()

	conn, err := conn.Another(ctx)
	if err != nil {
		return err
	}
	defer conn.Release(ctx)

	r, err := newRepairer(ctx, conn, outbox, reporter)
	if err != nil {
		return err
	}

	return work(r)
}
