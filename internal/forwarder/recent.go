package forwarder

import "time"

// recentGeneration is the number of event IDs after which recentIDs begins to forget the oldest.
const recentGeneration = 1 << 14

// recentIDs remembers which event IDs this session has published lately. The stream would discard
// a repetition as a duplicate anyway, but that fails the whole batch and costs several round trips.
type recentIDs struct {
	// current and previous map an ID to the time at which its batch was assembled.
	current, previous map[string]time.Time

	// window is the stream's duplicate window.
	window time.Duration
}

func newRecentIDs() recentIDs {
	return recentIDs{current: map[string]time.Time{}, previous: map[string]time.Time{}}
}

// rotate forgets the oldest IDs if there are many. It must be called between batches.
func (r *recentIDs) rotate() {
	if len(r.current) >= recentGeneration {
		clear(r.previous)
		r.current, r.previous = r.previous, r.current
	}
}

// add records an event and returns true, unless the stream would discard it as a duplicate.
func (r *recentIDs) add(e *entry, now time.Time) bool {
	// A replay has a message ID of its own.
	if e.event.Republished != "" {
		return true
	}

	id := e.id

	sentAt, found := r.current[id]
	if !found {
		sentAt, found = r.previous[id]
	}

	// The limit ensures that the original's receipt still exists.
	if found && now.Sub(sentAt) < min(r.window, 10*time.Minute) {
		return false
	}

	r.current[id] = now

	return true
}

// remove undoes add for an event that is not known to be stored.
func (r *recentIDs) remove(e *entry) {
	delete(r.current, e.id)
}
