package forwarder

import (
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

const (
	// recentGeneration is the number of event IDs after which recentIDs begins to forget the oldest.
	recentGeneration = 1 << 14

	// maxRecentAge limits for how long an ID is remembered, even if the duplicate window is longer.
	//
	// An application inserts event A, deletes the row, and inserts A again. The second row is dropped here
	// and gets no receipt, so it relies on that of the first. But a receipt whose rows are gone is normally
	// deleted after an hour, and a second row that came later than that would look like a gap.
	maxRecentAge = 10 * time.Minute
)

// recentIDs remembers which UUIDs this session has published recently. The stream would
// deduplicate a repetition anyway, but that fails the whole batch and costs several round trips.
type recentIDs struct {
	// current and previous map an ID to the time at which its batch was assembled.
	current  map[string]time.Time
	previous map[string]time.Time

	duplicateWindow time.Duration
}

func newRecentIDs() recentIDs {
	return recentIDs{
		current:  map[string]time.Time{},
		previous: map[string]time.Time{},
	}
}

// rotate forgets the oldest IDs if there are many. It must be called between batches.
func (r *recentIDs) rotate() {
	if len(r.current) < recentGeneration {
		return
	}

	recycled := r.previous
	clear(recycled)

	r.previous = r.current
	r.current = recycled
}

// add records an event and returns true, unless the stream would discard it as a duplicate.
func (r *recentIDs) add(e *entry, now time.Time) bool {
	// The message ID is usually the bare UUID. That of a replay or backfill, or of an event ID that
	// is not a UUID, includes the position, as in "orders/42~1:0/16B3748:0", so a repetition is no
	// duplicate.
	if e.event.Republished != "" || e.event.Kind(decode.FieldEventID) != decode.KindUUID {
		return true
	}

	sentAt, found := r.current[e.id]
	if !found {
		sentAt, found = r.previous[e.id]
	}

	if found && now.Sub(sentAt) < min(r.duplicateWindow, maxRecentAge) {
		return false
	}

	r.current[e.id] = now

	return true
}

// remove undoes add for an event that is not known to be stored.
func (r *recentIDs) remove(e *entry) {
	delete(r.current, e.id)
}
