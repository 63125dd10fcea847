package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// ResolveTable qualifies a table name as psql would. It chooses the first schema in the user's
// search_path that contains the table, or else the schema in which the table would be created. A
// qualified name is returned unchanged.
//
// The server cannot resolve the name: for safety, package pg restricts the search_path of each
// session to pg_catalog, and saves the user's path in the setting [pg.UserSearchPath].
func ResolveTable(ctx context.Context, conn *pg.Conn, table decode.TableName) (decode.TableName, error) {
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

// resolveSchemaSQL takes the schemas of the search_path ($1) and the name of a table ($2).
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

// trustedPathSQL returns a search_path with those schemas of $1 that no other role controls.
//   - other has the roles to beware of. Superusers and members of the current role are not among
//     them: they have its privileges already.
//   - owned has the schema and the owner of each function, operator and type.
//
// The three conditions drop a schema if everyone can create objects in it, if another role owns an
// object in it, or if another role is a member of one that owns it or can create objects in it.
const trustedPathSQL = `
	WITH other AS (
		SELECT oid FROM pg_roles WHERE NOT pg_has_role(oid, current_user, 'MEMBER')
	), owned AS (
		SELECT pronamespace AS namespace, proowner AS owner FROM pg_proc
		UNION SELECT oprnamespace, oprowner FROM pg_operator
		UNION SELECT typnamespace, typowner FROM pg_type
	)
	SELECT concat_ws(', ', 'pg_catalog', string_agg(quote_ident(nspname), ', ' ORDER BY position), 'pg_temp')
	FROM unnest($1::text[]) WITH ORDINALITY AS path (schema_name, position)
	JOIN pg_namespace n ON nspname = schema_name
	WHERE NOT has_schema_privilege('public', n.oid, 'CREATE')
	  AND NOT EXISTS (SELECT FROM owned JOIN other ON other.oid = owner WHERE namespace = n.oid)
	  AND NOT EXISTS (
		SELECT
		FROM other
		JOIN pg_roles creator ON pg_has_role(other.oid, creator.oid, 'MEMBER')
		WHERE (creator.oid = nspowner OR has_schema_privilege(creator.oid, n.oid, 'CREATE'))
		  AND other.oid <> 'pg_database_owner'::regrole)`

// TrustedSearchPath returns the user's search_path without the schemas that another role controls.
// A function or operator in one of those could shadow a built-in one and run with our privileges.
func TrustedSearchPath(ctx context.Context, conn *pg.Conn) (string, error) {
	schemas, err := readUserSchemas(ctx, conn)
	if err != nil {
		return "", fmt.Errorf("read search_path: %w", err)
	}

	return pg.QueryValue[string](ctx, conn, "read privileges on schemas", trustedPathSQL, schemas)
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
func readUserSchemas(ctx context.Context, conn *pg.Conn) ([]string, error) {
	var schemas []string

	err := pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, restoreUserPathSQL, pg.UserSearchPath); err != nil {
			return err
		}

		return tx.QueryRow(ctx, currentSchemasSQL).Scan(&schemas)
	})

	return schemas, err
}

// caseVariantSQL takes the schema ($1) and name ($2) of a table, and the schemas of the search_path ($3).
// It prefers a table that exists to a new one in a schema that exists.
const caseVariantSQL = `
	SELECT nspname::text AS schema, coalesce(relname::text, $2::text) AS name
	FROM pg_namespace n
	LEFT JOIN pg_class c ON relnamespace = n.oid AND lower(relname) = lower($2::text) AND relkind IN ('r', 'p')
	WHERE (lower(nspname) = lower($1::text) AND (c.oid IS NOT NULL OR to_regnamespace(quote_ident($1::text)) IS NULL))
	   OR (nspname = ANY ($3::text[]) AND relname <> $2::text)
	ORDER BY c.oid IS NULL, nspname <> $1::text, 1, 2
	LIMIT 1`

// FindCaseVariant suggests a correction for the name of a missing table, such as "Outbox" for outbox.
// It returns nil unless an existing table or schema differs from the name only in case.
func FindCaseVariant(ctx context.Context, conn *pg.Conn, table decode.TableName) (*decode.TableName, error) {
	schemas, err := readUserSchemas(ctx, conn)
	if err != nil {
		return nil, fmt.Errorf("read search_path: %w", err)
	}

	variant, err := queryOptional[decode.TableName](ctx, conn, "list similar tables", caseVariantSQL, table.Schema, table.Name, schemas)
	if err != nil {
		return nil, err
	}

	// A concurrent setup may have just created the table itself.
	if variant != nil && *variant == table {
		return nil, nil
	}

	return variant, nil
}
