package reporting

import (
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
)

// republishingLog logs the progress of queued events.
//
// Consecutive queued events with the same reason form a run. Even a run of a million events takes only
// two lines: "publishing from the table" at the first, and "published from the table", with their
// number, at the last.
type republishingLog struct {
	log *slog.Logger

	// reason is empty between runs.
	reason    string
	events    int
	startedAt time.Time
}

// reasonRefill is the reason of the events that the stream has lost, whether in a rollback or by being recreated.
const reasonRefill = "refill"

// add counts an event in the current run, or begins another.
func (r *republishingLog) add(e Sent, readAt time.Time) {
	reason := e.Event.Republished
	effect := "these rows are published in insert order, and new events wait meanwhile"

	if republish.Reason(reason) == republish.ReasonRetry {
		effect = "dead letters and held events are published in their original order"
	}

	if e.IsRefill {
		reason = reasonRefill
		effect = "the events that the stream has lost are published again in their original order"
	}

	// An ordinary event from the slot is flagged as queued if a range of queued events ends at its
	// position. It is not part of a run.
	if reason == "" {
		return
	}

	if reason != r.reason {
		r.finish()
		r.log.Info("publishing from the table", "reason", reason, "effect", effect)

		r.reason = reason
		r.startedAt = readAt
	}

	r.events++
}

func (r *republishingLog) finish() {
	if r.reason != "" {
		r.end().Info("published from the table")
	}
}

// suspend is for the end of a session. The next one continues with a run of its own.
func (r *republishingLog) suspend() {
	if r.reason != "" {
		r.end().Info("publishing from the table suspended")
	}
}

// end forgets the run, and returns a logger that describes it.
func (r *republishingLog) end() *slog.Logger {
	duration := time.Since(r.startedAt).Round(time.Microsecond)
	log := r.log.With("reason", r.reason, "events", r.events, "duration_seconds", duration.Seconds())

	r.reason = ""
	r.events = 0

	return log
}
