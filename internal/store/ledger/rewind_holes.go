package ledger

import (
	"context"
	"maps"
	"math"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// preserveHoleDecisions removes the events that must not be published again from the receipts that
// [Log.Rewind] has just queued for republishing.
//
// Suppose that the message of event 7 was once deleted from the middle of the stream, which left a
// hole, and that the whole stream now has to be refilled:
//   - If the operator gave event 7 up, the refill must not bring it back. The same applies to a discard.
//   - If the operator had it repaired, two receipts list event 7: that of the original message and
//     that of the replacement. Only the first keeps the event, so it returns once and in its original
//     order.
func (l Log) preserveHoleDecisions(ctx context.Context) error {
	givenUpIn, err := l.readHoleDecisions(ctx)
	if err != nil || len(givenUpIn) == 0 {
		return err
	}

	isQueued := map[string]bool{}
	narrowed := map[int64][]Event{}
	eventIDs := slices.Collect(maps.Keys(givenUpIn))

	err = l.visitReceipts(ctx, rewound+` AND `+namesAnyEvent, []any{eventIDs}, func(r foundReceipt, events []Event) error {
		var kept []Event

		for _, event := range events {
			decisionID, wasHole := givenUpIn[event.ID]

			isGivenUpSince := decisionID > r.ID
			isRedundantRepair := isQueued[event.ID] && republish.Reason(event.Republished) == republish.ReasonRepair
			if isGivenUpSince || isRedundantRepair {
				continue
			}

			if wasHole {
				isQueued[event.ID] = true
			}

			kept = append(kept, event)
		}

		if len(kept) < len(events) {
			narrowed[r.ID] = kept
		}

		return nil
	})
	if err != nil {
		return err
	}

	return l.replaceEvents(ctx, narrowed)
}

// replaceEvents gives some receipts, by ID, another list of events.
func (s store) replaceEvents(ctx context.Context, narrowed map[int64][]Event) error {
	for id, events := range narrowed {
		kept := statedb.EncodeEvents(events)

		err := s.db.Exec(ctx, "narrow receipt", replaceEventsSQL, s.source, id, kept.IDs, kept.Positions, kept.Reasons, kept.DeadLetters)
		if err != nil {
			return err
		}
	}

	return nil
}

const replaceEventsSQL = `
	UPDATE {schema}.outbox_receipt
	SET event_ids = $3, positions = $4, reasons = $5, dead_letters = $6
	WHERE source = $1 AND id = $2`

// rewound selects the receipts that a rewind has queued, but no requests.
const rewound filter = `kind = 'delivery' AND state = 'queued'`

// readHoleDecisions returns a map with an entry for each event that an operator has given up or
// repaired. The value is the ID of the receipt that gave the event up, or zero if it was only
// repaired. A discard applies to all receipts, so its value is the highest possible one.
func (l Log) readHoleDecisions(ctx context.Context) (givenUpIn map[string]int64, err error) {
	// The first condition lets PostgreSQL use a partial index. Only a delivery with reasons can have repairs.
	const repairedOrGivenUp = nonRoutine + ` AND (
		` + rewound + ` AND reasons IS NOT NULL
		OR kind IN ('acceptance', 'discard', 'incident') AND state <> 'orphaned' AND accepted_at IS NOT NULL)`

	givenUpIn = map[string]int64{}

	err = l.visitReceipts(ctx, repairedOrGivenUp, nil, func(r foundReceipt, events []Event) error {
		for i, id := range r.IDs {
			_, isKnown := givenUpIn[id]

			switch {
			case r.IsDiscard:
				givenUpIn[id] = math.MaxInt64
			case r.State != Queued:
				givenUpIn[id] = max(givenUpIn[id], r.ID)
			case !isKnown && republish.Reason(r.recordAt(i, events).Republished) == republish.ReasonRepair:
				givenUpIn[id] = 0
			}
		}

		return nil
	})

	return givenUpIn, err
}
