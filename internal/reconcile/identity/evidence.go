package identity

import (
	"context"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// Evidence is what the database and the stream show of their common history.
type Evidence struct {
	outbox definition.Outbox
	server catalog.Server
	endLSN pglogrepl.LSN

	// recoveredLSN is where the last crash recovery or promotion ended, or zero.
	recoveredLSN pglogrepl.LSN

	// storedLSN is that of the highest position in the ledger for this cluster and timeline, or zero.
	storedLSN pglogrepl.LSN

	// isRestored means that the table and the ledger were restored from a dump or a template in this cluster.
	isRestored bool
	hasSlot    bool

	// isFromOtherCluster means that, as far as the ledger knows, this cluster has never had a slot or a session.
	isFromOtherCluster bool

	// recordedTimeline is that of the last session or new slot that the ledger knows of, or zero.
	recordedTimeline uint32

	// The remaining fields are set only if the stream has been read.
	hasReadStream bool
	history       continuity.History

	// otherSystemID is that of another cluster that has published the newest messages, if any.
	otherSystemID string

	// newest is the last event that this cluster has published, but not recorded. beforeStart is the last such
	// event that the slot had sent before the server was started. Either may be zero.
	newest      ledger.Event
	beforeStart ledger.Event

	// isMissingFromSlot means that the slot should still hold beforeStart, but does not.
	isMissingFromSlot bool

	// isPassedUnrecorded means that another program has put the slot beyond beforeStart, whose ID can be reissued.
	isPassedUnrecorded bool
}

// ReadEvidence collects the evidence from which [Check] tells whether the database has been
// restored from a backup. It changes nothing.
//
// The leader records each delivery in the database, as a receipt. Say that the newest receipt ends at
// LSN 100, while the stream has an event at 500. After a mere crash of the leader, the WAL and the
// replication slot still contain that event. After a restore, they do not.
//
// The order of the reads matters, because the work of a running leader must not be mistaken for a restore.
func ReadEvidence(ctx context.Context, conn *pg.Conn, reader continuity.Stream, outbox definition.Outbox) (e *Evidence, err error) {
	receipts := ledger.New(conn, outbox)
	e = &Evidence{outbox: outbox}

	history, err := continuity.Check(ctx, receipts.Log, reader)
	if err != nil {
		return nil, err
	}

	newestReceipt, err := receipts.Log.Latest(ctx, ledger.AnyNumber)
	if err != nil {
		return nil, err
	}

	lastQueued, err := receipts.Queue.LastPosition(ctx)
	if err != nil {
		return nil, err
	}

	// The server is read afterwards, so that its WAL contains every event that a running leader has published.
	if e.server, err = catalog.ReadServer(ctx, conn); err != nil {
		return nil, err
	}

	for _, stored := range []decode.Position{newestReceipt.Mark.PositionIn(e.server.SystemIdentifier), lastQueued} {
		if stored.Timeline == e.server.Timeline {
			e.storedLSN = max(e.storedLSN, stored.CommitLSN)
		}
	}

	// A standby server is always behind, and nothing can be written to it.
	if e.server.InRecovery {
		return e, nil
	}

	if e.endLSN, err = statedb.FlushedLSN(ctx, conn); err != nil {
		return nil, err
	}

	if e.recoveredLSN, err = catalog.ReadRecoveredLSN(ctx, conn); err != nil {
		return nil, err
	}

	state, err := receipts.Source.State(ctx)
	if err != nil {
		return nil, err
	}

	info, err := slot.Read(ctx, conn, outbox.Slot)
	if err != nil {
		return nil, err
	}

	e.isRestored = state.Table.IsRestoredIn(e.server.SystemIdentifier)
	e.isFromOtherCluster = state.Table.SystemID != "" && state.Table.SystemID != e.server.SystemIdentifier
	e.recordedTimeline = state.Timeline
	e.hasSlot = info.Health() == slot.Usable

	if reader == nil {
		return e, nil
	}

	if err := e.addStreamEvidence(ctx, reader, history); err != nil {
		return nil, err
	}

	hasEventBeforeStart := e.beforeStart != ledger.Event{}
	if !e.hasSlot || !hasEventBeforeStart {
		return e, nil
	}

	// If a leader has merely crashed before the receipt, the slot has not passed the event and still holds it.
	if e.beforeStart.Position.CommitLSN >= info.ConfirmedLSN() {
		e.isMissingFromSlot, err = isMissingFromSlot(ctx, conn, outbox, e.beforeStart)
	} else {
		e.isPassedUnrecorded, err = isUnrecordedAndReissuable(ctx, conn, outbox, history)
	}

	return e, err
}

// addStreamEvidence reads the messages after the newest valid receipt. Among this cluster's events, it
// sets e.newest to the last one, and e.beforeStart to the last one that the slot had sent before
// PostgreSQL was started. It sets e.otherSystemID if another cluster has published.
func (e *Evidence) addStreamEvidence(ctx context.Context, reader continuity.Stream, history continuity.History) error {
	e.hasReadStream = true
	e.history = history

	localSystemID := e.server.SystemIdentifier
	mark := history.LastIntact.Mark

	if mark.Sequence > 0 && mark.SystemID != localSystemID {
		e.otherSystemID = mark.SystemID
	}

	return history.ScanUnreceipted(ctx, reader, e.outbox.Source, func(m *stream.MessageInfo) error {
		if m.SystemID() != localSystemID {
			e.otherSystemID = m.SystemID()
			return nil
		}

		event, isAfterMark := e.eventAfterMark(m)
		if !isAfterMark {
			return nil
		}

		if event.Position.Compare(e.newest.Position) > 0 {
			e.newest = event
		}

		// The messages of an earlier timeline are left to the leader, which reports them as orphans.
		isFromSlot := event.Position.Timeline == e.server.Timeline && !event.Position.IsBetweenCommits()
		if isFromSlot && e.predatesStart(m) {
			e.beforeStart = event
		}

		return nil
	})
}

// eventAfterMark returns the event of a message, and whether this cluster has published it after the
// mark, the position in the newest valid receipt. The recover and setup commands raise the mark past
// the messages that they have dealt with, so that one restore is not reported twice.
func (e *Evidence) eventAfterMark(m *stream.MessageInfo) (_ ledger.Event, isAfterMark bool) {
	position, err := decode.ParsePosition(m.Position)
	if err != nil || m.SystemID() != e.server.SystemIdentifier {
		return ledger.Event{}, false
	}

	mark := e.history.LastIntact.Mark
	isAtOrBeforeMark := mark.SystemID == m.SystemID() && position.Compare(mark.Position) <= 0

	return ledger.Event{ID: m.EventID, Position: position}, !isAtOrBeforeMark
}

// predatesStart reports whether a message was stored before PostgreSQL was started. The clocks of the two
// servers may differ, so it compares ages.
func (e *Evidence) predatesStart(m *stream.MessageInfo) bool {
	return e.history.Stream.ServerTime.Sub(m.StoredAt) > e.server.Now.Sub(e.server.StartedAt)
}

// slotSearchTimeout is how long a session waits for the server to decode the WAL up to an event.
const slotSearchTimeout = 30 * time.Second

// isMissingFromSlot reports whether the slot does not hold an event that it has yet to pass. The
// database has never committed it then. That reveals a snapshot of a server that was shut down
// cleanly, which has no recovery to show where its WAL ended.
//
// If the slot cannot be searched, it reports false. A session still fails once it reaches the event's
// position.
func isMissingFromSlot(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, event ledger.Event) (bool, error) {
	searchCtx, cancel := context.WithTimeout(ctx, slotSearchTimeout)
	defer cancel()

	isHeld := false

	searchErr := slot.PeekCopyUpTo(searchCtx, conn, outbox, event.Position.CommitLSN, func(eventID string, commitLSN pglogrepl.LSN) {
		isHeld = isHeld || (commitLSN == event.Position.CommitLSN && eventID == event.ID)
	})
	if isHeld || searchErr != nil {
		return false, ctx.Err()
	}

	// A running leader may have confirmed the event just now.
	info, err := slot.Read(ctx, conn, outbox.Slot)

	return info != nil && info.ConfirmedLSN() <= event.Position.CommitLSN, err
}

// isUnrecordedAndReissuable is for messages that the slot has passed although they have no receipt. A
// leader confirms an event only after its receipt, so the slot has been recreated, as Patroni does
// after a restore. It reports whether the messages still have no receipt, and have IDs that a
// sequence may issue again.
func isUnrecordedAndReissuable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, history continuity.History) (bool, error) {
	fingerprint, err := outboxtable.ReadFingerprint(ctx, conn, outbox)
	if err != nil || fingerprint.HasUUIDs {
		return false, err
	}

	// A running leader may have recorded them just now.
	newest, err := ledger.New(conn, outbox).Log.Latest(ctx, ledger.AnyNumber)

	return newest.Number > 0 && newest.Number == history.LastIntact.Number, err
}
