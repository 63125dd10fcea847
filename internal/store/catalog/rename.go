package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// RenamedTable is an outbox table that has been renamed since setup. After ALTER TABLE outbox RENAME
// TO events, the stored definition still says outbox. The new name can be found through the table's
// OID, which a rename leaves unchanged and which is recorded in outbox_source.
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

// ReadRenamedTable returns the outbox's table under its new name. It returns nil if the table has not
// been renamed or has been dropped, and if its OID is not recorded or cannot be read.
func ReadRenamedTable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*RenamedTable, error) {
	if outbox.Lifecycle == definition.Proposed {
		return nil, nil
	}

	type recordedTable struct {
		decode.TableName

		IsNameTaken bool
	}

	query := fmt.Sprintf(recordedTableSQL, outbox.StateTable("outbox_source").Sanitize())
	recorded, err := queryOptional[recordedTable](ctx, conn, "look up the recorded table", query, outbox.Source, outbox.Table.Sanitize())

	switch state := pg.SQLState(err); {
	case state == pgerrcode.UndefinedTable, state == pgerrcode.InsufficientPrivilege:
		return nil, nil // Package rules reports a missing table or privilege separately.
	case err != nil:
		return nil, err
	case recorded == nil || recorded.TableName == outbox.Table:
		return nil, nil
	}

	table, err := ReadTable(ctx, conn, recorded.TableName)
	if table == nil {
		return nil, err
	}

	return &RenamedTable{Name: recorded.TableName, Table: table, IsNameTaken: recorded.IsNameTaken}, nil
}

// RenamedColumn returns the current name of the column that setup found for a field or an extra
// column, or "" if it is unknown. It relies on the column numbers in the mapping, which a rename
// leaves unchanged.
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
