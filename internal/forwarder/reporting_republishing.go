package forwarder

import (
	"log/slog"
	"time"
)

// reasonRefill is the reason of the events that the stream has lost, whether in a rollback or by being recreated.
const reasonRefill = "refill"

// republishingLog logs a replay of a million events in two lines: "publishing from the table" at the
// first, and "published from the table", with their number, at the last. Such a run consists of owed
// events with the same reason. It also ends with the session. Only the publisher's goroutine uses it.
type republishingLog struct {
	// reason is empty between runs.
	reason    string
	events    int
	startedAt time.Time
}

// countFinished counts the owed events among the entries that this session has sent. Fast-forwarding
// calls it too, because that is where an event is finished whose acknowledgement was lost.
func (r *republishingLog) countFinished(log *slog.Logger, entries []*entry) {
	for _, e := range entries {
		if e.owed && e.sent && !e.isOmitted() {
			r.add(log, e)
		}

		if e.isLastOwed {
			r.finish(log)
		}
	}
}

func (r *republishingLog) add(log *slog.Logger, e *entry) {
	reason := e.event.Republished
	effect := "these rows go out in table order, and the events of the slot follow"

	if e.isReleased() {
		effect = "dead letters and held events go out in their original order"
	}

	if e.restored {
		reason = reasonRefill
		effect = "the events that the stream has lost return in their original order"
	}

	// This is an ordinary event from the slot. It counts as owed only because the mark of an owed
	// receipt is at its position; see [eventsAfter].
	if reason == "" {
		return
	}

	if reason != r.reason {
		r.finish(log)
		log.Info("publishing from the table", "reason", reason, "effect", effect)

		*r = republishingLog{reason: reason, startedAt: e.readAt}
	}

	r.events++
}

func (r *republishingLog) finish(log *slog.Logger) {
	if r.reason != "" {
		r.end(log).Info("published from the table")
	}
}

// suspend is for the end of a session. The next one continues with a run of its own.
func (r *republishingLog) suspend(log *slog.Logger) {
	if r.reason != "" {
		r.end(log).Info("publishing from the table suspended")
	}
}

// end forgets the run, and returns a logger that describes it.
func (r *republishingLog) end(log *slog.Logger) *slog.Logger {
	run := *r
	*r = republishingLog{}

	return log.With("reason", run.reason, "events", run.events, "duration_seconds", time.Since(run.startedAt).Round(time.Microsecond).Seconds())
}
