package identity

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// Suspect is a published event whose transaction may have been undone by a failover or a restore. If so, its
// message is an orphan.
type Suspect struct {
	Event ledger.Event

	// IsCommitLost means that the event is an orphan even if a row has its ID, because a sequence may have
	// issued that ID again. Otherwise, such a row shows that the transaction has survived.
	IsCommitLost bool
}

// incidentRecorder is implemented by [ledger.IncidentLog].
type incidentRecorder interface {
	RecordIncident(ctx context.Context, kind ledger.State, events []ledger.Event) error
}

// RecordOrphans opens an incident for the suspects that are orphans, because consumers may have acted on them.
// It returns those events in the order of their positions, including any that are already on record.
func RecordOrphans(ctx context.Context, incidents incidentRecorder, findRows ledger.RowFinder, suspects []Suspect) ([]ledger.Event, error) {
	hasRow, err := findRowsOfSuspects(ctx, findRows, suspects)
	if err != nil {
		return nil, err
	}

	var orphans []ledger.Event

	for _, suspect := range suspects {
		if suspect.IsCommitLost || !hasRow[suspect.Event.ID] {
			orphans = append(orphans, suspect.Event)
		}
	}

	if len(orphans) == 0 {
		return nil, nil
	}

	slices.SortFunc(orphans, func(a, b ledger.Event) int { return a.Position.Compare(b.Position) })

	return orphans, incidents.RecordIncident(ctx, ledger.Orphaned, orphans)
}

// findRowsOfSuspects looks up the suspects that a row would clear.
func findRowsOfSuspects(ctx context.Context, findRows ledger.RowFinder, suspects []Suspect) (hasRow map[string]bool, err error) {
	var eventIDs []string

	for _, suspect := range suspects {
		if !suspect.IsCommitLost {
			eventIDs = append(eventIDs, suspect.Event.ID)
		}
	}

	if len(eventIDs) == 0 {
		return nil, nil
	}

	return findRows(ctx, eventIDs)
}

// RecordOrphansOfRestore opens an incident for the messages after the newest receipt whose rows an older copy does not have.
func (e *Evidence) RecordOrphansOfRestore(ctx context.Context, receipts ledger.Ledger, findRows ledger.RowFinder, reader continuity.Stream) error {
	const pageSize = 5000

	var page []*stream.MessageInfo

	err := e.history.ScanUnreceipted(ctx, reader, e.outbox.Source, func(m *stream.MessageInfo) error {
		page = append(page, m)
		if len(page) < pageSize {
			return nil
		}

		full := page
		page = nil

		return e.recordOrphansAmong(ctx, receipts, findRows, full)
	})
	if err != nil {
		return err
	}

	return e.recordOrphansAmong(ctx, receipts, findRows, page)
}

func (e *Evidence) recordOrphansAmong(ctx context.Context, receipts ledger.Ledger, findRows ledger.RowFinder, messages []*stream.MessageInfo) error {
	if err := receipts.Queue.UnscheduleAfterUpgrade(ctx); err != nil {
		return err
	}

	lastQueued, err := receipts.Queue.LastPosition(ctx)
	if err != nil {
		return err
	}

	// If the stream has been restored too, it can have messages that follow the last receipt that it agrees
	// with, but precede the newest one.
	lastDelivered := e.history.Newest.Mark.PositionIn(e.server.SystemIdentifier)

	var suspects []Suspect

	for _, m := range messages {
		event, isAfterMark := e.eventAfterMark(m)

		// The backup has the positions of the delivered and the queued events, so it has all earlier commits too.
		precedesBackup := event.Position.Compare(lastDelivered) <= 0 || event.Position.Compare(lastQueued) <= 0

		if isAfterMark && !precedesBackup {
			suspects = append(suspects, Suspect{Event: event, IsCommitLost: e.hasLostCommit(m, event.Position)})
		}
	}

	_, err = RecordOrphans(ctx, receipts.Incidents, findRows, suspects)

	return err
}

// hasLostCommit reports whether the position of a message after the newest receipt shows that the server does not
// have its transaction.
func (e *Evidence) hasLostCommit(m *stream.MessageInfo, position decode.Position) bool {
	switch {
	case position.IsBetweenCommits():
		// The event was published from the table, and may be of any age.
		return false
	case e.isTimelineReused() && position.Timeline == e.server.Timeline:
		return true
	case e.recoveredLSN != 0 && e.predatesStart(m):
		return position.CommitLSN > e.recoveredLSN
	default:
		return position.CommitLSN > e.endLSN
	}
}
