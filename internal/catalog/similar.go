package catalog

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// candidateTablesSQL takes the schema ($1) and name ($2) of a missing table, and lists the likeliest
// tables first.
const candidateTablesSQL = `
	SELECT nspname::text, t.relname::text
	FROM pg_class t
	JOIN pg_namespace n ON n.oid = t.relnamespace
	WHERE t.relkind IN ('r', 'p') AND NOT t.relispartition
	  AND nspname !~ '^(pg_|information_schema$)'
	ORDER BY lower(t.relname) = lower($2::text) DESC, nspname = $1::text DESC, nspname, t.relname`

// FindSimilarTable returns the table that was probably meant by the name of one that does not exist,
// or nil if there is none. One outbox per schema is a common layout, so a table of the same name that
// belongs to one of the other outboxes does not count.
func FindSimilarTable(ctx context.Context, conn *pg.Conn, missing decode.TableName, others []config.Outbox) (*decode.TableName, error) {
	rows, err := conn.Query(ctx, candidateTablesSQL, missing.Schema, missing.Name)
	if err != nil {
		return nil, fmt.Errorf("list tables: %w", err)
	}

	tables, err := pgx.CollectRows(rows, pgx.RowToStructByPos[decode.TableName])
	if err != nil {
		return nil, fmt.Errorf("list tables: %w", err)
	}

	for _, table := range tables {
		isSibling := table.Name == missing.Name &&
			slices.ContainsFunc(others, func(other config.Outbox) bool { return other.Table == table })

		// A concurrent setup may have just created the table itself.
		if table != missing && !isSibling && config.IsNearMiss(table.Name, missing.Name) {
			return &table, nil
		}
	}

	return nil, nil
}
