package status

import (
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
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

// otherTableError returns an error if the leader evidently forwards a table other than the
// configured one.
func (d *Document) otherTableError() error {
	isUnpublished := d.findings.Has(fault.CodeTableMissing) || d.findings.Has(fault.CodePublicationTable)
	if d.Leader == nil || !isUnpublished {
		return nil
	}

	for _, table := range d.Publication.Tables {
		// An outbox table is published together with its replay table.
		name, err := config.ParseTableName(table)
		if err != nil || !d.Publication.includes(name.Replay()) {
			continue
		}

		message := fmt.Sprintf("the forwarder on %s holds slot %s for table %s, not for the one in --table",
			*d.Leader, d.Slot.Name, table)

		return fault.NewOperator(fault.CodeOtherTable, message, "outbox-cdc status --table '"+table+"'", nil)
	}

	return nil
}

// includes compares parsed names, because the server quotes keywords and TableName.String does not.
func (p Publication) includes(table decode.TableName) bool {
	return slices.ContainsFunc(p.Tables, func(text string) bool {
		published, err := config.ParseTableName(text)
		return err == nil && published == table
	})
}
