package ledger

import (
	"context"
	"time"
)

// ByAge divides the receipts at a point in time, for a caller that deletes old rows.
type ByAge struct {
	// Cutoff is the time before which a receipt is old, on the clock of PostgreSQL.
	Cutoff time.Time

	// Old reads the old receipts of stored and skipped events. YoungSkipped reads the newer receipts
	// of events that are never to be published, whose rows may be much older than the receipt.
	Old, YoungSkipped *Cursor

	// Later read the stored receipts that may name an event of Old again: those of republished events up to an
	// hour ago, and all receipts since. They leave out the old ones that are marked as pruned already.
	Later []*Cursor
}

const cutoffSQL = `SELECT now() - make_interval(secs => $1)`

// ByAge divides the receipts into those that have outlived a retention period, and those that have not.
func (s Search) ByAge(ctx context.Context, retention time.Duration) (ByAge, error) {
	cutoff, err := queryValue[time.Time](ctx, s.store, cutoffSQL, retention.Seconds())
	if err != nil {
		return ByAge{}, err
	}

	hourAgoID, err := Log(s).IDBefore(ctx, ObsoleteAge)
	if err != nil {
		return ByAge{}, err
	}

	lastOldID, err := s.lastOldID(ctx, cutoff)
	if err != nil {
		return ByAge{}, err
	}

	isOld := allOf(idUpTo(lastOldID), storedBefore(cutoff))
	isOldAndPruned := allOf(isOld, isPruned)

	return ByAge{
		Cutoff:       cutoff,
		Old:          s.cursor(FromStart, either(isStored, isSkipped), isOld),
		YoungSkipped: s.cursor(FromStart, isNonRoutine, isSkipped, not(isOld)),
		Later: []*Cursor{
			s.cursor(FromStart, isNonRoutine, isStored, idUpTo(hourAgoID), not(isOldAndPruned)),
			s.cursor(hourAgoID, isStored, not(isOldAndPruned)),
		},
	}, nil
}

// lastOldSQL returns the last receipt from before $3 among the next 1,000 after ID $2, or else $2.
const lastOldSQL = `
	SELECT coalesce(max(id) FILTER (WHERE stored_at < $3), $2)
	FROM (SELECT id, stored_at FROM {schema}.outbox_receipt WHERE source = $1 AND id > $2 ORDER BY id LIMIT 1000) next`

// lastOldID returns the ID of the last receipt from before the cutoff, so that the later ones need not be read.
// It stops only after 1,000 young receipts in a row, because an old receipt can follow a young one if the
// server's clock has been set back.
func (s Search) lastOldID(ctx context.Context, cutoff time.Time) (int64, error) {
	for lastID := int64(0); ; {
		var nextID int64
		if err := s.scanFirst(ctx, lastOldSQL, []any{s.source, lastID, cutoff}, &nextID); err != nil {
			return 0, err
		}

		if nextID == lastID {
			return lastID, nil
		}

		lastID = nextID
	}
}
