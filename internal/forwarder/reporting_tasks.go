package forwarder

import (
	"log/slog"
	"time"
)

// taskErrors records the failures of the receipt writer and the auditor. They do not change the
// state, because events are still published.
type taskErrors struct {
	board *statusBoard
	hints *hinter
	log   *slog.Logger

	// receiptErrorLoggedAt is guarded by the board's lock.
	receiptErrorLoggedAt time.Time
}

// setReceiptError records the result of writing receipts. It logs failures once per minute.
func (e *taskErrors) setReceiptError(err error) {
	e.board.mu.Lock()
	defer e.board.mu.Unlock()

	if err == nil {
		e.board.status.ReceiptError = ""
		return
	}

	e.board.status.ReceiptError, _ = e.hints.describe(err)

	if time.Since(e.receiptErrorLoggedAt) >= reminderInterval {
		e.receiptErrorLoggedAt = time.Now()
		e.log.Warn("cannot write receipts", e.hints.failureAttrs(err, "the slot does not advance, so it retains WAL")...)
	}
}

// setAuditError records why the audit keeps failing, or nil if it has succeeded.
func (e *taskErrors) setAuditError(err error) {
	var reason, hint string
	if err != nil {
		reason, hint = e.hints.describe(err)
	}

	e.board.update(func(s *Status) {
		s.AuditError = reason
		s.AuditHint = hint
	})
}
