package catalog

import (
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// ReplayMismatch is a column of the outbox table that the replay table does not mirror.
type ReplayMismatch struct {
	Column Column

	// ReplayType is the column's type in the replay table, or empty if it is missing there.
	ReplayType string

	// SQL is the statement that aligns the replay table.
	SQL string
}

// CompareReplay returns the mapped columns that were added to the outbox table, or changed their
// type, after the replay table was created. It returns nil if either table is nil.
func CompareReplay(outbox config.Outbox, table, replay *Table) []ReplayMismatch {
	if table == nil || replay == nil {
		return nil
	}

	replayName := SQLName(outbox.Table.Replay())
	mapped := outbox.MappedColumns()

	var mismatches []ReplayMismatch

	for _, column := range table.Columns {
		if !slices.Contains(mapped, column.Name) {
			continue
		}

		name := pg.ReadableIdentifier(column.Name)
		mirror := replay.Column(column.Name)

		switch {
		case mirror == nil:
			sql := fmt.Sprintf("ALTER TABLE %s ADD COLUMN %s %s", replayName, name, column.Type)
			mismatches = append(mismatches, ReplayMismatch{Column: column, SQL: sql})

		case mirror.Type != column.Type:
			// The table is always empty, so the types need no cast between them.
			sql := fmt.Sprintf("ALTER TABLE %s ALTER COLUMN %s TYPE %s USING NULL", replayName, name, column.Type)
			mismatches = append(mismatches, ReplayMismatch{Column: column, ReplayType: mirror.Type, SQL: sql})
		}
	}

	return mismatches
}
