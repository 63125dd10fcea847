package inbox

import (
	"context"
	"time"
)

// A consumer can hold events and get nowhere without any error, as when a frozen process has locked
// their inbox rows. This file detects that, and names the reason in the log and in a metric.

const (
	stallCheckInterval = time.Second

	// stallChecks is the number of consecutive checks without progress that make a stall. That takes longer than a
	// takeover from a killed process. Counting them keeps a frozen process from reporting one when it resumes.
	stallChecks = 15
)

// stallReason is why a process settles none of the events that it holds. Its values appear in metrics and logs.
type stallReason string

const (
	notStalled stallReason = ""

	stallDatabase stallReason = "database"
	stallNATS     stallReason = "nats"
	stallTakeover stallReason = "takeover"
	stallHandler  stallReason = "handler"
	stallLocked   stallReason = "locked"
	stallBackoff  stallReason = "backoff"
)

var stallCauses = map[stallReason]string{
	stallDatabase: "the database cannot be used",
	stallNATS:     "an event cannot be read back from the stream",
	stallTakeover: "the takeover waits for messages that another process has not acknowledged",
	stallHandler:  "a handler has not returned, or waits for Config.MaxRate",
	stallLocked:   "another transaction has locked the next events, possibly in a frozen process",
	stallBackoff:  "the next events have failed, and wait for another attempt",
}

// reportStalls keeps the log and the metric up to date until ctx is done.
func (c *Consumer) reportStalls(ctx context.Context) {
	var (
		reported    stallReason
		lastSettled int64
		idleChecks  int
	)

	for sleepWithJitter(ctx, c.stallCheckInterval) {
		reason := c.queue.obstacle(c.stallCheckInterval)
		if reason != notStalled && c.store.databaseDown.Load() {
			reason = stallDatabase
		}

		idleChecks++
		if settled := c.settled.Load(); settled != lastSettled || reason == notStalled {
			lastSettled = settled
			idleChecks = 0
		}

		if idleChecks < stallChecks {
			reason = notStalled
		}

		if reason != reported {
			c.reportStall(reason)
			reported = reason
		}
	}
}

func (c *Consumer) reportStall(reason stallReason) {
	c.metrics.setStalled(reason)

	if reason == notStalled {
		c.cfg.Logger.Info("no longer stalled")
		return
	}

	c.cfg.Logger.Warn("stalled: events are held, but there is no progress",
		"reason", string(reason), "cause", stallCauses[reason], "held", c.queue.size())
}
