package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// A definition names its table and columns, but ALTER TABLE can rename them. This file finds their
// present names by what a rename leaves unchanged: the table's OID, which the ledger records, and
// the column numbers, which the definition records.

// RenamedTable is an outbox's table under a name that its definition does not have.
type RenamedTable struct {
	Name  decode.TableName
	Table *Table

	// IsNameTaken means that another table has the former name now, and that another outbox of the
	// state schema has recorded that table as its own.
	IsNameTaken bool
}

// recordedTableSQL takes the table outbox_source (%s), a source ($1), and the name that the table
// has in the definition ($2).
const recordedTableSQL = `
	SELECT nspname::text AS schema, relname::text AS name,
	       EXISTS (SELECT FROM %[1]s other WHERE other.table_class::oid = to_regclass($2::text)::oid) AS is_name_taken
	FROM %[1]s s
	JOIN pg_class c ON c.oid = s.table_class::oid
	JOIN pg_namespace n ON n.oid = c.relnamespace
	WHERE s.source = $1`

// ReadRenamedTable returns the table whose OID the ledger has recorded. It returns nil if that still has its
// name or has been dropped, and if the ledger has none or cannot be read.
func ReadRenamedTable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*RenamedTable, error) {
	if outbox.Phase == definition.Proposed {
		return nil, nil
	}

	type recordedTable struct {
		decode.TableName

		IsNameTaken bool
	}

	query := fmt.Sprintf(recordedTableSQL, outbox.StateTable("outbox_source").Sanitize())
	recorded, err := queryOptional[recordedTable](ctx, conn, query, outbox.Source, outbox.Table.Sanitize())

	switch state := pg.SQLState(err); {
	case state == pgerrcode.UndefinedTable, state == pgerrcode.InsufficientPrivilege:
		return nil, nil // Package rules reports a missing table or privilege separately.
	case err != nil:
		return nil, fmt.Errorf("look up the recorded table: %w", err)
	case recorded == nil || recorded.TableName == outbox.Table:
		return nil, nil
	}

	table, err := ReadTable(ctx, conn, recorded.TableName)
	if table == nil {
		return nil, err
	}

	return &RenamedTable{Name: recorded.TableName, Table: table, IsNameTaken: recorded.IsNameTaken}, nil
}

// RenamedColumn returns the present name of the column that setup found for a field or an extra column, or ""
// if that is not known.
func (t *Table) RenamedColumn(mapping decode.Mapping, name string) string {
	number := mapping.TableColumns[mapping.OriginalColumn(name)]

	for _, column := range t.Columns {
		// A restore renumbers the columns that follow a dropped one. If column 3 was dropped, the
		// former column 4 comes back as number 3, and must not pass for the renamed column 3.
		formerNumber, existed := mapping.TableColumns[column.Name]
		isNeighbor := existed && formerNumber != number

		if column.Number == number && !isNeighbor {
			return column.Name
		}
	}

	return ""
}
