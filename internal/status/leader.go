package status

import (
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
)

// leaderFailure returns the error that the leader stopped with. It ignores causes that a Reader
// checks itself, because the leader's report remains after they are fixed.
func (d *Document) leaderFailure() error {
	report := d.receipts.report
	if report.State != string(forwarder.Failed) || isCheckedByReader(report.Code) {
		return nil
	}

	return fault.NewOperator(report.Code, "the leader on "+report.Host+" has stopped: "+report.Reason, report.Hint, nil)
}

func isCheckedByReader(code fault.Code) bool {
	if code.NeedsRecover() {
		return true
	}

	switch code.Component() {
	case fault.ComponentServer,
		fault.ComponentSchema,
		fault.ComponentTable,
		fault.ComponentPublication,
		fault.ComponentSlot,
		fault.ComponentReceipt,
		fault.ComponentDeadLetter:
		return true
	default:
		return code == fault.CodeStreamMissing || code == fault.CodeStreamUnusable
	}
}

// withLeaderReason appends the transient error that the leader reported last, if any.
func (d *Document) withLeaderReason(reason string) string {
	report := d.receipts.report
	if report.State != string(forwarder.Retrying) {
		return reason
	}

	return reason + "; " + report.Host + " last reported: " + report.Reason
}
