package catalog

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// PartialIndex is a unique index on the rows that match a predicate.
type PartialIndex struct {
	// Name and Predicate are written as in SQL.
	Name      string
	Predicate string

	// Keys are the indexed columns, and Tested those that the predicate refers to.
	Keys   []string
	Tested []string
}

// partialIndexesSQL takes a table ($1). pg_depend does not tell the columns of a predicate from the keys,
// so they are looked up in its parse tree.
const partialIndexesSQL = `
	SELECT indexrelid::regclass::text AS name,
	       pg_get_expr(indpred, indrelid) AS predicate,
	       ARRAY(SELECT attname::text FROM pg_attribute
	             WHERE attrelid = indrelid AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])) AS keys,
	       ARRAY(SELECT attname::text FROM pg_attribute
	             WHERE attrelid = indrelid AND strpos(indpred::text, format(':varattno %s ', attnum)) > 0) AS tested
	FROM pg_index
	JOIN pg_class c ON c.oid = indexrelid
	WHERE indisunique AND indpred IS NOT NULL AND NOT relispartition
	  AND indrelid IN (SELECT to_regclass($1) UNION SELECT relid FROM pg_partition_tree(to_regclass($1)))
	ORDER BY 1`

// ReadPartialIndexes returns the partial unique indexes of a table and of its partitions.
func ReadPartialIndexes(ctx context.Context, conn *pg.Conn, table decode.TableName) ([]PartialIndex, error) {
	return queryAll[PartialIndex](ctx, conn, "list indexes of "+table.String(), partialIndexesSQL, table.Sanitize())
}
