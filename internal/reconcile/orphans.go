package reconcile

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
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
