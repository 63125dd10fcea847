package identity

import (
	"context"
	"fmt"

	"github.com/dustin/go-humanize"
	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// Check returns an error with [fault.CodeOlderCopy] or [fault.CodeOtherSystem] unless the
// database is the one that has filled the stream. It changes nothing, and is safe while a leader is
// publishing.
//
// The leader records what it has published as receipts in the database. If the stream has messages
// after the newest receipt, either a leader has died before it could record them, or the database is
// an older copy, restored from a backup. In a copy their rows no longer exist, and a sequence issues
// their IDs again. Writing the receipts would destroy the only evidence of that, so every session and
// command calls Check before its first write.
//
// The stream may be nil. Only a restored dump or template is recognized then.
func Check(ctx context.Context, conn *pg.Conn, reader continuity.Stream, outbox definition.Outbox, opts Options) error {
	e, err := ReadEvidence(ctx, conn, reader, outbox)
	if err != nil {
		return err
	}

	if e.otherSystemID != "" && opts.RefuseNewCluster {
		return OtherClusterError(outbox, e.otherSystemID, e.server.SystemIdentifier)
	}

	if evidence := e.OfOlderCopy(); evidence != "" {
		return OlderCopyError(outbox, evidence)
	}

	return nil
}

// Options configure [Check].
type Options struct {
	// RefuseNewCluster refuses a stream that was filled under another system identifier. That is either a clone
	// or an upgrade, which only the operator can tell.
	RefuseNewCluster bool
}

// OlderCopyError is the refusal of a database that is missing part of its history. The evidence is a clause.
func OlderCopyError(outbox definition.Outbox, evidence string) error {
	hint := outbox.Command("recover") + " # only if this database replaces the original"

	return fault.NewOperator(fault.CodeOlderCopy, "this is an older copy of the database: "+evidence, hint, nil)
}

// OtherClusterError is the refusal of a stream that another cluster has filled under the outbox's source name.
func OtherClusterError(outbox definition.Outbox, streamSystemID, localSystemID string) error {
	message := fmt.Sprintf(
		"stream %q contains source %q from the PostgreSQL cluster with system identifier %s, but this cluster has %s",
		outbox.Stream, outbox.Source, streamSystemID, localSystemID)

	// Accepting the cluster would stop the other one's forwarder, if that is still running.
	hint := OwnStreamHint(outbox) + ", unless this is the same database after an upgrade: then start with --accept-new-cluster"

	return fault.NewOperator(fault.CodeOtherSystem, message, hint, nil)
}

// OwnStreamHint is for a stream in which another database has published under the same source name.
func OwnStreamHint(outbox definition.Outbox) string {
	return outbox.Command("uninstall --dry-run") + " # then set up this outbox with a --stream and a --subject of its own"
}

// OfOlderCopy returns a clause that says what shows the database to be an older copy, or "".
func (e *Evidence) OfOlderCopy() string {
	const restored = "the outbox has been restored from a dump or a template"

	hasEvent := func(event ledger.Event) string {
		return fmt.Sprintf("stream %q contains event %q at position %s", e.outbox.Stream, event.ID, event.Position)
	}

	hasUnrecordedEvent := e.newest != ledger.Event{}

	switch {
	// The stream has an event at LSN 500, say, and the restored WAL ends at 100.
	case e.isStreamAhead(e.endLSN):
		return fmt.Sprintf("%s, but the WAL ends at %s on timeline %d", hasEvent(e.newest), e.endLSN, e.server.Timeline)

	// Only the receipts are at 500, for example because they were loaded from a dump that is newer than the server.
	case e.isLedgerAhead(e.endLSN):
		return fmt.Sprintf("the receipts have reached %s, but the WAL ends at %s", e.storedLSN, e.endLSN)

	// The WAL has grown to 600 since the restore, but the recovery at startup had ended at 100.
	case e.recoveredLSN != 0 && e.beforeStart.Position.CommitLSN > e.recoveredLSN:
		return fmt.Sprintf("%s, but the server has recovered only up to %s", hasEvent(e.beforeStart), e.recoveredLSN)

	// The stream has an event of timeline 2, and a backup of timeline 1 has become timeline 2 once more.
	case e.isTimelineReused():
		return fmt.Sprintf("%s, which is from another timeline %d than this server's", hasEvent(e.newest), e.server.Timeline)

	// There was no recovery to tell, but the slot does not have that event at 500.
	case e.isMissingFromSlot:
		return hasEvent(e.beforeStart) + ", which this database has not committed"

	// The slot cannot tell either, because it has been recreated at 600.
	case e.isPassedUnrecorded:
		return hasEvent(e.beforeStart) + ", but neither the slot nor the receipts have that event"

	// A dump from before an upgrade has been restored in the new cluster.
	case e.isFromOtherCluster && hasUnrecordedEvent:
		return "the receipts are those of another cluster, although " + hasEvent(e.newest) + " from this one"

	// The remaining cases concern a dump or a template, which leaves the WAL as it is.
	case !e.isRestored:
		return ""

	case hasUnrecordedEvent:
		return restored + ", and " + hasEvent(e.newest) + " that it has no receipt for"

	// The slot may hold events that were committed after the dump. Their receipts would cover other rows.
	case e.hasSlot:
		return restored + ", and its slot is from before the restore"

	case !e.hasReadStream:
		return restored + ", and has not been compared with the stream since"

	default:
		return ""
	}
}

// isTimelineReused reports whether the stream has an event of a timeline that only has the same number as the
// server's. A leader records its timeline before it publishes, so none has published on this one.
//
// A restored dump shows nothing of the kind, because it may have been taken before that record was written.
func (e *Evidence) isTimelineReused() bool {
	isUnrecorded := !e.isRestored && e.recordedTimeline != 0 && e.recordedTimeline < e.server.Timeline

	return isUnrecorded && e.newest.Position.Timeline == e.server.Timeline
}

// isStreamAhead reports whether the next event could get a position that the stream has already passed.
func (e *Evidence) isStreamAhead(endLSN pglogrepl.LSN) bool {
	return IsBeyondWAL(e.newest.Position, e.server.Timeline, endLSN)
}

// isLedgerAhead reports whether the leader would take the next event for one that it has already dealt with.
// A request is scheduled at an odd LSN, which may directly follow the end of the WAL.
func (e *Evidence) isLedgerAhead(endLSN pglogrepl.LSN) bool {
	return e.storedLSN > endLSN+1
}

// IsAheadOf reports whether the stream or the ledger has a position beyond an end of the WAL.
func (e *Evidence) IsAheadOf(endLSN pglogrepl.LSN) bool {
	return e.isStreamAhead(endLSN) || e.isLedgerAhead(endLSN)
}

// IsBeyondWAL reports whether a database whose WAL ends at endLSN on a timeline has yet to reach a position. If an
// event has been published at that position, the database is an older copy of the one that has published it.
//
// A position on an earlier timeline is never beyond the WAL. The old primary may have published events after the
// point at which this server was promoted, but those events are orphans, and no sign of a backup.
func IsBeyondWAL(position decode.Position, timeline uint32, endLSN pglogrepl.LSN) bool {
	if position.Timeline != timeline {
		return position.Timeline > timeline
	}

	return position.CommitLSN > endLSN
}

// maxWALPadding is how much WAL the recover command writes to get past the stream. It is the default of
// max_wal_size, which any server has room for.
const maxWALPadding = 1 << 30

// CheckWALCanCatchUp fails if writing WAL cannot take the server past the stream's newest event and the
// stored positions, because one of them is on a later timeline or more than maxWALPadding ahead.
func (e *Evidence) CheckWALCanCatchUp() error {
	position := e.newest.Position

	limit := e.endLSN + maxWALPadding

	canPassStream := !e.isStreamAhead(e.endLSN) || (position.Timeline == e.server.Timeline && position.CommitLSN <= limit)
	if canPassStream && e.storedLSN <= limit {
		return nil
	}

	message := fmt.Sprintf("this is an older copy of the database, and it is on an earlier timeline or more than %s behind: %s",
		humanize.IBytes(maxWALPadding), e.OfOlderCopy())

	return fault.NewOperator(fault.CodeOlderCopy, message,
		`begin a new timeline, as in "The database was restored from a backup" in docs/guides/troubleshooting.md`, nil)
}
