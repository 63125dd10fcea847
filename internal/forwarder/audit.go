package forwarder

import (
	"context"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

const (
	// maxBacklogWait is the longest that the first audit of a session waits for a backlog to drain.
	maxBacklogWait      = 10 * time.Second
	backlogPollInterval = 300 * time.Millisecond

	// auditRetryDelay is the pause after a first failure. It doubles up to maxAuditRetryDelay.
	auditRetryDelay    = 5 * time.Second
	maxAuditRetryDelay = time.Minute
)

// auditor periodically searches for gaps: rows that the slot has passed but no receipt names.
type auditor struct {
	table  outboxTable
	status *statusTracker
	log    *slog.Logger

	// caughtUp reports whether the session's initial backlog has been delivered.
	caughtUp func() bool

	// recoverGap is nil if gaps are left to an operator.
	recoverGap func(context.Context) error
}

// run audits until ctx is canceled. A failed audit does not affect delivery.
func (a *auditor) run(ctx context.Context) {
	defer a.status.setAuditError(nil)

	a.waitForBacklog(ctx)

	retryDelay := auditRetryDelay
	for ctx.Err() == nil {
		delay, err := a.audit(ctx)

		if err != nil && ctx.Err() == nil {
			a.log.Warn("audit failed", failureAttrs(err, "a gap may remain undetected or open")...)

			delay = retryDelay
			retryDelay = min(2*retryDelay, maxAuditRetryDelay)
		}

		sleep(ctx, delay)
	}
}

// waitForBacklog keeps the first audit cheap: every row of a backlog would be a candidate.
func (a *auditor) waitForBacklog(ctx context.Context) {
	deadline := time.Now().Add(maxBacklogWait)

	for sleep(ctx, backlogPollInterval) {
		if a.caughtUp() || time.Now().After(deadline) {
			return
		}
	}
}

// audit runs one pass, and returns the delay until the next.
func (a *auditor) audit(ctx context.Context) (time.Duration, error) {
	// While receipts cannot be written, their absence proves nothing.
	if a.status.snapshot().ReceiptError != "" {
		return auditRetryDelay, nil
	}

	result, err := a.table.audit(ctx)
	a.status.setAuditError(err)
	if err != nil {
		return 0, err
	}

	a.log.Debug("audit", "rows", result.Rows, "full", result.Full, "duration_seconds", result.Duration.Seconds())

	if result.GapEvents == 0 {
		return result.NextDelay, nil
	}

	// The drill recognizes a gap by the code.
	log := a.log.With(
		"code", fault.CodeGap,
		"events", result.GapEvents,
		"reason", "these rows have no receipt, and the slot will not deliver them")

	if a.recoverGap == nil {
		log.Error("gap found", "hint", fault.HintRecover)
		return result.NextDelay, nil
	}

	log.Warn("gap found", "effect", "they are recovered automatically")

	return result.NextDelay, a.recoverGap(ctx)
}
