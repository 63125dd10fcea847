package catalog

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// ForeignKey is a constraint that refers to a table.
type ForeignKey struct {
	// Name and Table, which is the referencing one, are written as in SQL.
	Name  string
	Table string

	// OnDelete is the referential action, such as CASCADE.
	OnDelete string
}

// foreignKeysSQL leaves out the copies of a constraint that PostgreSQL makes for partitions.
const foreignKeysSQL = `
	SELECT quote_ident(conname) AS name,
	       conrelid::regclass::text AS "table",
	       CASE confdeltype WHEN 'c' THEN 'CASCADE'
	                        WHEN 'n' THEN 'SET NULL'
	                        WHEN 'd' THEN 'SET DEFAULT'
	                        WHEN 'r' THEN 'RESTRICT'
	                        ELSE 'NO ACTION'
	       END AS on_delete
	FROM pg_constraint, to_regclass($1::text) target
	WHERE contype = 'f' AND conparentid = 0
	  AND confrelid IN (SELECT target
	                    UNION SELECT relid FROM pg_partition_tree(target)
	                    UNION SELECT pg_partition_ancestors(target))
	ORDER BY 2, 1`

// ReadForeignKeys returns the foreign keys that can refer to the rows of a table.
func ReadForeignKeys(ctx context.Context, conn *pg.Conn, table decode.TableName) ([]ForeignKey, error) {
	return queryAll[ForeignKey](ctx, conn, "read foreign keys to "+table.String(), foreignKeysSQL, table.Sanitize())
}
