package prune

import (
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// archive is the table that receives a copy of each row before the row is deleted.
type archive struct {
	table *table

	// columns is the SQL list of the columns that are copied.
	columns string
}

// newArchive returns nil if the outbox has no archive.
func newArchive(table *table, described *catalog.Archive) *archive {
	if described == nil {
		return nil
	}

	var names []string

	for _, column := range described.Columns {
		if !column.IsMissing {
			names = append(names, pg.QuoteIdentifier(column.Name))
		}
	}

	return &archive{table: table, columns: strings.Join(names, ", ")}
}

// sql is [table.sql] with the additional placeholders {archive} and {columns}.
// Statements name every column, because an existing archive may order them differently.
func (a *archive) sql(statement string, pairs ...string) string {
	return a.table.sql(statement, append(pairs, "{archive}", a.table.outbox.Archive.Sanitize(), "{columns}", a.columns)...)
}
