package receipt

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
)

// This file defines the three answers to "is this row delivered?":
//
//	settled         no command has to look after it any more: the audit, wait and recover ask this
//	present         the stream has its message, or is not expected to: verify asks this
//	safe to delete  it is present, and the row will not be needed again: prune asks this

// Settled yields the settled events: those that are stored, owed or skipped, and the open dead
// letters. Only receipts after an ID count; see [Head.ID]. Lost and orphaned events are not settled,
// because another row may have their ID.
func (l Ledger) Settled(ctx context.Context, afterID int64) IDs {
	receipted := l.eventIDs(ctx, allReceipts, afterID, func(r record) []string {
		if r.State == Lost || r.State == Orphaned {
			return nil
		}

		return r.EventIDs
	})

	// Events move between the two tables in both directions while they are being read.
	return concat(l.DeadLetters(ctx), receipted, l.DeadLetters(ctx))
}

// DeadLetters yields the events that have an open dead letter.
func (l Ledger) DeadLetters(ctx context.Context) IDs {
	return deadletter.OpenEventIDs(ctx, l.DB, l.Schema, l.Source)
}

// excused returns the events of a receipt that are present without a message: they were skipped, or
// the stream's retention may have removed them. The comparison must be more recent than the search
// for the messages, because retention continues in the meantime.
func (c Comparison) excused(r record) []string {
	firstRetained := c.Stream.FirstSequence

	switch {
	case r.State == Skipped:
		return r.EventIDs
	case !c.confirms(r):
		return nil
	case !c.Stream.RemovesOnlyOldest(), r.LastSeq < firstRetained:
		return r.EventIDs
	case r.FirstSeq < firstRetained:
		// The nth event has sequence FirstSeq + n - 1, or a higher one in a shared stream.
		return r.EventIDs[:min(firstRetained-r.FirstSeq, uint64(len(r.EventIDs)))]
	default:
		return nil
	}
}

// confirms reports whether a receipt is stored, and the stream has not been rolled back over it.
func (c Comparison) confirms(r record) bool {
	return r.State == Stored && r.Number <= c.Valid.Number
}

// Excused yields the events that are present even if the stream has no message for them.
func (l Ledger) Excused(ctx context.Context, c Comparison) IDs {
	return l.eventIDs(ctx, allReceipts, 0, c.excused)
}

// Requested yields the events that a command has asked the leader to publish.
func (l Ledger) Requested(ctx context.Context) IDs {
	return l.eventIDs(ctx, owedReceipts, 0, func(r record) []string {
		if r.Number > 0 {
			return nil
		}

		return r.EventIDs
	})
}

// Owed yields the events that the leader has yet to publish from the table. That includes those of a
// rollback that it has not noticed yet.
func (l Ledger) Owed(ctx context.Context, c Comparison) IDs {
	owed := l.eventIDs(ctx, owedReceipts, 0, func(r record) []string { return r.EventIDs })
	if c.Outcome != RolledBack {
		return owed
	}

	rolledBack := l.eventIDs(ctx, allReceipts, 0, func(r record) []string {
		if r.State != Stored || c.confirms(r) {
			return nil
		}

		return r.EventIDs
	})

	return concat(rolledBack, owed)
}

// verdict is what one receipt proves about an event. A higher one overrides a lower one.
type verdict uint8

const (
	// unnamed means that no receipt has been seen for the event.
	unnamed verdict = iota

	// unproven means that the row may be the only copy of the event.
	unproven

	// tooRecent means that the event is delivered, but may not be on the stream's disk yet.
	tooRecent

	// safeToDelete also requires that the event is neither owed nor an open dead letter.
	safeToDelete
)

// check decides whether a receipt makes the row of an event that is or is not present safe to delete.
func (c Comparison) check(r record, isPresent bool, minAge time.Duration) verdict {
	switch {
	case r.State == Skipped:
		return safeToDelete
	case !c.confirms(r), !isPresent:
		return unproven
	case r.Age < minAge:
		return tooRecent
	default:
		return safeToDelete
	}
}
