package status

import (
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder/reporting"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// Activity contains the data for the plots and lists of the status page.
type Activity struct {
	// History is ordered oldest first.
	History []Sample `json:"history"`

	// Changes and Events are ordered newest first.
	Changes []StateChange     `json:"changes"`
	Events  []reporting.Event `json:"events"`

	OldestDeadLetters []deadletter.Record `json:"oldest_dead_letters"`
}

// StateChange records that the forwarder entered a state, or remained in it for another cause.
type StateChange struct {
	At    time.Time       `json:"at"`
	State reporting.State `json:"state"`
	Level Level           `json:"level"`
	Text  string          `json:"text"`
}

// DocumentWithActivity is like [Monitor.Document], but includes the [Activity]. Its history is
// limited to samples taken after the given Unix time.
func (m *Monitor) DocumentWithActivity(after int64) Document {
	d := m.Document()
	local := d.Process.Forwarder

	// Events is an array of fixed size, which is not full until enough events have been published. Those of a
	// former leader are no longer the most recent ones.
	isUnused := func(event reporting.Event) bool { return event.StoredAt.IsZero() || local.State == reporting.Standby }

	// The page expects JSON arrays, so none of these slices may be nil.
	d.Activity = &Activity{
		History:           m.samplesAfter(after),
		Changes:           stateChanges(local),
		Events:            slices.DeleteFunc(local.Events[:], isUnused),
		OldestDeadLetters: append([]deadletter.Record{}, orZero(m.lastSnapshot().Ledger).OldestDeadLetters...),
	}

	return d
}

// stateChanges lists the forwarder's current state, and then its earlier ones.
func stateChanges(local reporting.Status) []StateChange {
	var changes []StateChange

	for _, change := range append([]reporting.Change{local.Change}, local.Earlier...) {
		changes = append(changes, StateChange{
			At:    change.At,
			State: change.State,
			Level: levelOf(change.State),
			Text:  sentences(change.Reason, change.Effect),
		})
	}

	return changes
}

func levelOf(state reporting.State) Level {
	switch state {
	case reporting.Streaming:
		return levelOK
	case reporting.Retrying, reporting.Failed:
		return levelCritical
	default:
		return levelNeutral
	}
}
