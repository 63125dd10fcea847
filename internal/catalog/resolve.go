package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

const resolveSchemaSQL = `
	SELECT coalesce(
		(SELECT nspname::text
		 FROM unnest($1::text[]) WITH ORDINALITY AS path (schema_name, position)
		 JOIN pg_namespace n ON nspname = schema_name
		 JOIN pg_class ON relnamespace = n.oid AND relname = $2
		 ORDER BY position
		 LIMIT 1),
		($1::text[])[1],
		'public')`

// ResolveTable qualifies a table name as psql would. It chooses the first schema in the user's
// search_path that contains the table, or else the schema in which the table would be created.
// A qualified name is returned unchanged.
func ResolveTable(ctx context.Context, conn *pgx.Conn, table decode.TableName) (decode.TableName, error) {
	if table.Schema != "" {
		return table, nil
	}

	schemas, err := readUserSchemas(ctx, conn)
	if err != nil {
		return table, fmt.Errorf("read search_path: %w", err)
	}

	if err := conn.QueryRow(ctx, resolveSchemaSQL, schemas, table.Name).Scan(&table.Schema); err != nil {
		return table, fmt.Errorf("resolve table %s: %w", table, err)
	}

	return table, nil
}

const (
	restoreUserPathSQL = `SELECT set_config('search_path', current_setting($1), true)`

	// currentSchemasSQL runs under the user's search_path, where other roles may have defined
	// functions and operators that would execute with our privileges. It must not contain an
	// operator or an unqualified name.
	currentSchemasSQL = `SELECT pg_catalog.current_schemas(false)`
)

// readUserSchemas lets the server expand the user's search_path. The end of the transaction
// restores the safe one.
func readUserSchemas(ctx context.Context, conn *pgx.Conn) ([]string, error) {
	var schemas []string

	err := pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, restoreUserPathSQL, pg.UserSearchPath); err != nil {
			return err
		}

		return tx.QueryRow(ctx, currentSchemasSQL).Scan(&schemas)
	})

	return schemas, err
}
