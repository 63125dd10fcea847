package reconcile

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// baseline is the first step of a comparison: the state of the ledger and of the publication before any row is
// selected. A decision is based on it, and whatever a leader writes after its head has happened meanwhile.
type baseline struct {
	*workspace

	state       ledger.SourceState
	head        ledger.Head
	fingerprint outboxtable.Fingerprint
}

// beginComparison prepares conn for a comparison, and reads the baseline. It writes nothing.
func beginComparison(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, reporter *progress.Reporter) (baseline, error) {
	w, err := newWorkspace(ctx, conn, outbox, reporter)
	if err != nil {
		return baseline{}, err
	}

	return readBaseline(ctx, w)
}

// readBaseline begins another comparison. The candidates of an earlier one must no longer be used, because the
// connection has only one table for them.
func readBaseline(ctx context.Context, w *workspace) (base baseline, err error) {
	base.workspace = w

	if base.state, err = w.ledger.Source.State(ctx); err != nil {
		return baseline{}, err
	}
	if base.head, err = w.ledger.Log.Head(ctx); err != nil {
		return baseline{}, err
	}

	base.fingerprint, err = outboxtable.ReadFingerprint(ctx, w.conn, w.outbox)

	return base, err
}

// hasFormerTable reports whether the ledger has yet to adopt the table; see replaced.go.
func (b baseline) hasFormerTable() bool {
	return b.state.NamesFormerTable(b.fingerprint)
}

// hasSameRowIdentity reports whether the event ID column and the row filter are those that the receipts and
// the reported gap refer to.
func (b baseline) hasSameRowIdentity() bool {
	return b.state.Identifies(b.fingerprint)
}

// isInterrupted reports whether an interruption is stored.
func (b baseline) isInterrupted() bool {
	return b.state.Interruption != ledger.Uninterrupted
}
