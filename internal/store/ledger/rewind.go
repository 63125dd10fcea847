package ledger

import (
	"context"
	"maps"
	"slices"
)

// Suppose that receipts 1 to 9 are stored, and a power failure of NATS takes the messages of 8 and 9. The
// [Continuity] then has 7 as Valid and 9 as Newest. The log never gets shorter, because its numbers fence
// off former leaders. Instead, 8 and 9 become owed, and an empty receipt 10 repeats the mark of 7:
//
//	before  7 stored   8 stored   9 stored
//	after   7 stored   8 owed     9 owed     10 stored, with the mark of 7
//
// The leader continues from that mark, and publishes the owed events at their former positions.

// Rewound returns the empty receipt with which the log continues once the receipts after c.Valid
// have become [Owed] or [Skipped].
func (c Continuity) Rewound(state State) Receipt {
	r := Receipt{Number: c.Newest.Number + 1, Mark: c.Valid.Mark, IdleAt: c.Valid.IdleAt}

	// If the message of the mark is gone too, as after a purge, the ID of the server that has failed must
	// not stay in the mark. The next check would find the message [Vanished], and rewind again.
	//
	// A message that is there keeps the ID, because it may not be on disk: a leader may have restored it a
	// moment ago, before a failover of PostgreSQL lost the receipt for that.
	if !c.isValidKept {
		r.Mark.ServerID = ""
	}

	// An operator has given up the events of a recreated stream. The slot sends the last of them again if
	// their leader did not confirm them, so the position must not go back.
	if state == Skipped {
		r.Mark.SystemID = c.Newest.Mark.SystemID
		r.Mark.Position = c.Newest.Mark.Position
		r.Mark.EventID = c.Newest.Mark.EventID
	}

	return r
}

const (
	// The leader reports an owed event without a row as lost, unless its receipt is marked as pruned. That
	// excuse holds when a new stream is filled ($5), which is expected to get only the remaining rows. It does
	// not hold after a rollback, where the message that justified the deletion has been taken back.
	rewindSQL = `
		UPDATE {schema}.outbox_receipt
		SET state = $2::text, pruned = pruned AND $5,
		    accepted_at = CASE WHEN $2::text = 'skipped' THEN now() END,
		    accepted_by = CASE WHEN $2::text = 'skipped' THEN session_user END
		WHERE source = $1 AND state = 'stored' AND number > $3 AND number <= $4`

	// The sequences after $2 are going to have other messages.
	rewindSequencesSQL = `
		UPDATE {schema}.outbox_source
		SET rewinds = rewinds + 1, reported_holes = '{}',
		    closed_holes = closed_holes * int8multirange(int8range(0, $2::bigint + 1)),
		    rowless_sequences = rowless_sequences * int8multirange(int8range(0, $2::bigint + 1))
		WHERE source = $1`

	restartAuditSQL = `
		UPDATE {schema}.outbox_source
		SET audit_cursor = NULL, audit_revision = audit_revision + 1
		WHERE source = $1`
)

// Rewind atomically makes the receipts after c.Valid [Owed] or [Skipped], and appends c.Rewound(state).
// It returns [ErrConflict] if a receipt has been written since c was checked.
func (l Log) Rewind(ctx context.Context, c Continuity, state State) error {
	return l.inTx(ctx, func(tx Ledger) error {
		isRefill := c.Outcome == Recreated
		if err := tx.exec(ctx, "rewind receipts", rewindSQL, l.source, state, c.Valid.Number, c.Newest.Number, isRefill); err != nil {
			return err
		}

		if err := tx.Log.narrowRefill(ctx); err != nil {
			return err
		}

		if err := tx.exec(ctx, "forget the holes", rewindSequencesSQL, l.source, c.Valid.Mark.Sequence); err != nil {
			return err
		}

		if err := tx.Log.Append(ctx, c.Rewound(state)); err != nil {
			return err
		}

		return tx.exec(ctx, "reset the audit", restartAuditSQL, l.source)
	})
}

const replaceEventsSQL = `UPDATE {schema}.outbox_receipt SET event_ids = $3, positions = $4 WHERE source = $1 AND id = $2`

// rewound selects the receipts that were once stored, and are owed again.
const rewound filter = `state = 'owed' AND number IS NOT NULL`

// readFormerHoles returns the events that an operator has given up, with the ID of the receipt that says so, and
// those that a rewound receipt has repaired, with zero.
func (l Log) readFormerHoles(ctx context.Context) (acceptedIn map[string]int64, err error) {
	const accepted filter = `state IN ('skipped', 'lost') AND accepted_at IS NOT NULL AND number IS NULL`

	acceptedIn = map[string]int64{}

	err = l.visitReceipts(ctx, exceptions+` AND (`+rewound+` AND has_copies OR `+accepted+`)`, nil, func(r foundReceipt, events []Event) error {
		for i, id := range r.EventIDs {
			_, isKnown := acceptedIn[id]

			switch {
			case r.State != Owed:
				acceptedIn[id] = r.ID
			case !isKnown && Reason(r.mentionAt(i, events).Republished) == ReasonRepair:
				acceptedIn[id] = 0
			}
		}

		return nil
	})

	return acceptedIn, err
}

// narrowRefill keeps a refill from undoing what an operator has decided about a hole. An event that was given up
// stays away. One that recover has repaired returns only once, in its original place.
func (l Log) narrowRefill(ctx context.Context) error {
	acceptedIn, err := l.readFormerHoles(ctx)
	if err != nil || len(acceptedIn) == 0 {
		return err
	}

	isOwed := map[string]bool{}
	narrowed := map[int64][]Event{}
	eventIDs := slices.Collect(maps.Keys(acceptedIn))

	err = l.visitReceipts(ctx, rewound+` AND `+namesAnyEvent, []any{eventIDs}, func(r foundReceipt, events []Event) error {
		var kept []Event

		for _, event := range events {
			acceptanceID, wasHole := acceptedIn[event.ID]

			isRepeated := isOwed[event.ID] && Reason(event.Republished) == ReasonRepair
			if acceptanceID > r.ID || isRepeated {
				continue
			}

			if wasHole {
				isOwed[event.ID] = true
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

	for id, events := range narrowed {
		ids, positions := packEvents(events)

		if err := l.exec(ctx, "narrow receipt", replaceEventsSQL, l.source, id, ids, positions); err != nil {
			return err
		}
	}

	return nil
}
