package check

import (
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// checkReplayColumns only warns, because ordinary events do not use the replay table.
func (fs *Findings) checkReplayColumns(inst *catalog.Installation) {
	const effect = "events cannot be republished reliably until migrate up aligns the tables"

	replay := inst.Outbox.Table.Replay()

	for _, mismatch := range catalog.CompareReplay(inst.Outbox, inst.Table, inst.Replay) {
		column := mismatch.Column

		if mismatch.ReplayType == "" {
			fs.warn(fault.CodeTableReplayColumn, mismatch.SQL,
				"table %s is missing the mapped column %s: %s", replay, column.Name, effect)

			continue
		}

		fs.warn(fault.CodeTableReplayColumn, mismatch.SQL, "column %s has type %s in %s, but %s in %s: %s",
			column.Name, column.Type, inst.Outbox.Table, mismatch.ReplayType, replay, effect)
	}
}
