package forwarder

import (
	"context"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

const (
	// firstAuditDelay is the longest that the first audit of a session waits for a backlog to drain.
	firstAuditDelay = 10 * time.Second

	// auditRetryDelay is the pause after a first failure. It doubles up to maxAuditRetryDelay.
	auditRetryDelay    = 5 * time.Second
	maxAuditRetryDelay = time.Minute
)

// runAudits compares the table with the receipts until ctx is cancelled. A failed audit does not
// affect delivery.
func (f *Forwarder) runAudits(ctx context.Context, queue *queue, backlogEndLSN pglogrepl.LSN) {
	defer f.status.setAuditError(nil)

	// Every row of a backlog would be a candidate, which makes the audit needlessly expensive.
	deadline := time.Now().Add(firstAuditDelay)
	for pause(ctx, standbyPoll, nil) {
		if queue.confirmable() >= backlogEndLSN || time.Now().After(deadline) {
			break
		}
	}

	retryDelay := auditRetryDelay
	for ctx.Err() == nil {
		delay, err := f.audit(ctx)

		if err != nil && ctx.Err() == nil {
			reason, hint := fault.Describe(err)
			f.log.Warn("audit failed", "reason", reason, "effect", "a gap may remain undetected or open", "hint", hint)

			delay = retryDelay
			retryDelay = min(2*retryDelay, maxAuditRetryDelay)
		}

		pause(ctx, delay, nil)
	}
}

// audit runs one pass, and returns the delay until the next.
func (f *Forwarder) audit(ctx context.Context) (time.Duration, error) {
	// While receipts cannot be written, their absence proves nothing.
	if f.Status().ReceiptError != "" {
		return auditRetryDelay, nil
	}

	result, err := f.servers.audit(ctx)
	f.status.setAuditError(err)
	if err != nil {
		return 0, err
	}

	f.log.Debug("audit", "rows", result.Rows, "full", result.Full, "duration_seconds", result.Duration.Seconds())

	const reason = "these rows have no receipt, and the slot will not deliver them"

	switch {
	case result.GapEvents == 0:
	case f.cfg.Recover == nil:
		f.log.Error("gap found", "events", result.GapEvents, "reason", reason, "hint", fault.HintRecover)
	default:
		f.log.Warn("gap found", "events", result.GapEvents, "reason", reason, "effect", "they are recovered automatically")
		err = f.cfg.Recover(ctx)
	}

	return result.NextDelay, err
}
