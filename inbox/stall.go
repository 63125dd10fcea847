package inbox

import (
	"context"
	"time"
)

// stallReason is why a process finishes none of the events that it has fetched. That can happen without
// any error, as when a frozen process has locked their inbox rows. The values appear in metrics and logs.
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

const (
	stallCheckInterval = time.Second

	// stallChecks is the number of consecutive checks without progress that make a stall. Together they last
	// longer than an ordered consumer takes to replace a killed process. Checks are counted, rather than time
	// measured, so that a process that was frozen does not report a stall the moment it resumes.
	stallChecks = 15
)

// reportStalls logs when a stall begins, changes its reason or ends, and updates the metric, until ctx is done.
func (c *Consumer) reportStalls(ctx context.Context) {
	var (
		reported     stallReason
		lastFinished int64
		idleChecks   int
	)

	for sleepWithJitter(ctx, c.stallCheckInterval) {
		reason := c.queue.waitingFor(c.stallCheckInterval)
		if reason != notStalled && c.store.databaseDown.Load() {
			reason = stallDatabase
		}

		idleChecks++
		if finished := c.finished.Load(); finished != lastFinished || reason == notStalled {
			lastFinished = finished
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
