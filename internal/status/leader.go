package status

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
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

// otherTableError returns an error if the slot evidently serves a table other than the configured
// one.
func (d *Document) otherTableError() error {
	isUnpublished := d.findings.Has(fault.CodeTableMissing) || d.findings.Has(fault.CodePublicationTable)
	if !d.Slot.Exists || !isUnpublished || d.Publication.onlyTable.Name == "" {
		return nil
	}

	table := catalog.SQLName(d.Publication.onlyTable)

	message := fmt.Sprintf("slot %s serves table %s, not the one in --table", d.Slot.Name, table)
	if d.Leader != nil {
		message = fmt.Sprintf("the forwarder on %s holds slot %s for table %s, not for the one in --table",
			*d.Leader, d.Slot.Name, table)
	}

	hint := "outbox-cdc status --table " + config.QuoteShell(table) + " # and the forwarder's --columns, if it has any"

	return fault.NewOperator(fault.CodeOtherTable, message, hint, nil)
}

// otherColumnsError returns an error if the leader is streaming although a configured column does
// not exist. With the same mapping, it would have stopped.
func (d *Document) otherColumnsError() error {
	isStreaming := d.Leader != nil && d.receipts.report.State == string(forwarder.Streaming)
	if !isStreaming {
		return nil
	}

	for _, finding := range d.findings {
		if finding.Code == fault.CodeTableColumn {
			message := fmt.Sprintf("the forwarder on %s is streaming, but with these settings: %s", *d.Leader, finding.Message)
			return fault.NewOperator(fault.CodeOtherColumns, message, "repeat the command with the forwarder's --columns and --subject", nil)
		}
	}

	return nil
}
