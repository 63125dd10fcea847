package reconcile

import (
	"context"
	"math"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// A leader normally takes a message after the newest receipt for proof that its row was delivered.
// After a restore, that is wrong: the stream has event 7 from after the backup, the sequence issues
// ID 7 again, and the new row would never be published. [CheckIdentity] cannot always recognize a
// restore once the slot is gone, so the messages before a new slot are doubted whenever there may
// have been one.
//
// To doubt them is to raise the high-water mark past them. Below the mark, only a UUID proves a
// delivery.

// doubtEarlierMessages keeps the messages before an LSN from counting for rows that may have reused
// their IDs.
//
//	what may have happened             evidence                            action
//	a new installation                 the leader has no receipt           raise the mark
//	a move to another cluster          the receipt has another system ID   none is needed
//	a restore into existing tables     the receipt has been rewritten      raise the mark (*)
//	the table was replaced             it has another OID                  raise the mark (*)
//	a restore of the whole server      it has started after the receipt    raise the mark (*)
//	only the slot was lost             none of these                       none
//
// (*) UUIDs are never reissued, so the mark stays. But a restore may have taken the rows of those
// messages, and that must not look as if the application had deleted them.
func doubtEarlierMessages(ctx context.Context, base baseline, lsn pglogrepl.LSN) error {
	server, err := catalog.ReadServer(ctx, base.conn)
	if err != nil {
		return err
	}

	newest, err := base.ledger.Log.Latest(ctx, math.MaxInt64)
	if err != nil {
		return err
	}

	// Any message is from an earlier installation.
	if newest.Number == 0 {
		return raiseMark(ctx, base.workspace, lsn)
	}

	// The leader never takes a message of another cluster for proof, unless it has a UUID.
	if newest.Mark.SystemID != server.SystemIdentifier {
		return nil
	}

	isRewritten, err := base.ledger.Log.IsRewritten(ctx, newest.Number)
	if err != nil {
		return err
	}

	mayBeRestored := isRewritten || base.hasFormerTable() || newest.StoredAt.Before(server.StartedAt)

	switch {
	case !mayBeRestored:
		return nil
	case base.fingerprint.HasUUIDs:
		return base.ledger.Deletions.IgnoreUpTo(ctx, lsn)
	default:
		return raiseMark(ctx, base.workspace, lsn)
	}
}

// doubtEarlierInstallation keeps the messages of an earlier installation from standing in for other rows with
// the same IDs. That cannot wait for [CreateSlot]: the slot may have outlived that installation, or another
// program may create it.
func doubtEarlierInstallation(ctx context.Context, base baseline, needsSlot bool) error {
	if base.head.Number > 0 {
		return nil
	}

	if needsSlot {
		endLSN, err := base.slot.writeBarrier(ctx)
		if err != nil {
			return err
		}

		return doubtEarlierMessages(ctx, base, endLSN)
	}

	info, err := slot.Read(ctx, base.conn, base.outbox.Slot)
	if err != nil {
		return err
	}

	return doubtEarlierMessages(ctx, base, info.ConfirmedLSN())
}

// raiseMark raises the high-water mark to just before an LSN; see [ledger.Log.RaiseMark].
func raiseMark(ctx context.Context, w *workspace, lsn pglogrepl.LSN) error {
	server, err := catalog.ReadServer(ctx, w.conn)
	if err != nil {
		return err
	}

	newest, err := w.ledger.Log.Latest(ctx, math.MaxInt64)
	if err != nil {
		return err
	}

	if newest.Number == 0 {
		// This installation has published nothing yet, so its leader need not read all of a long
		// stream.
		newest.IdleAt = server.Now
	}

	// No commit has an odd LSN, so those are used for positions that the slot never sends. If the new
	// slot begins at 104, the request for the rows before it is placed at 103. The mark has to stay
	// below that, or they would count as already stored, so it gets the odd LSN before: 101.
	position := decode.Position{Timeline: server.Timeline, CommitLSN: (lsn - 3) | 1}

	return w.ledger.Log.RaiseMark(ctx, newest, ledger.Mark{SystemID: server.SystemIdentifier, Position: position})
}
