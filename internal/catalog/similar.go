package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// candidateTablesSQL takes the schema ($1) and name ($2) of a missing table, and lists the likeliest
// tables first. It omits outboxes of the same name that are already set up in other schemas, because
// one outbox per schema is a common layout.
const candidateTablesSQL = `
	SELECT nspname::text, t.relname::text
	FROM pg_class t
	JOIN pg_namespace n ON n.oid = t.relnamespace
	WHERE t.relkind IN ('r', 'p') AND NOT t.relispartition
	  AND nspname !~ '^(pg_|information_schema$)'
	  AND NOT (t.relname = $2::text
	           AND EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = 'outbox_source'))
	ORDER BY lower(t.relname) = lower($2::text) DESC, nspname = $1::text DESC, nspname, t.relname`

// FindSimilarTable returns the table that was probably meant by the name of one that does not exist,
// or nil if there is none.
func FindSimilarTable(ctx context.Context, conn *pg.Conn, missing decode.TableName) (*decode.TableName, error) {
	rows, err := conn.Query(ctx, candidateTablesSQL, missing.Schema, missing.Name)
	if err != nil {
		return nil, fmt.Errorf("list tables: %w", err)
	}

	tables, err := pgx.CollectRows(rows, pgx.RowToStructByPos[decode.TableName])
	if err != nil {
		return nil, fmt.Errorf("list tables: %w", err)
	}

	for _, table := range tables {
		// A concurrent setup may have just created the table itself.
		if table != missing && config.IsNearMiss(table.Name, missing.Name) {
			return &table, nil
		}
	}

	return nil, nil
}
