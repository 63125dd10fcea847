package catalog

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// CreationPrivileges say which parts of an outbox the current role may create. Setup reads them
// first, so that it can name a missing privilege before it changes anything.
//
// A table that does not exist yet is no obstacle: the role will own it once it has created it.
type CreationPrivileges struct {
	// InDatabase reports whether the role may create a schema or a publication.
	InDatabase bool

	// InTableSchema and InStateSchema report whether the role may create a table in the schema of
	// the outbox table, and in the state schema. They are nil if that schema does not exist.
	InTableSchema *bool
	InStateSchema *bool

	// OwnsTable reports whether the role has the privileges of the outbox table's owner, which
	// CREATE PUBLICATION requires. It is also true if the table does not exist.
	OwnsTable bool

	// Define reports whether the role may insert into outbox_definition. It is also true if that
	// table does not exist.
	Define bool

	// StateOwner is the other role that owns outbox_definition, and that therefore has to run the
	// migrations. It is empty if the current role is the owner or inherits the owner's privileges,
	// and if the table does not exist.
	StateOwner string
}

// creationPrivilegesSQL asks whether a table exists on which the privilege is missing, so that a
// table that does not exist passes. pg_has_role with USAGE tests for a role's privileges.
const creationPrivilegesSQL = `
	SELECT in_database,
	       has_schema_privilege(to_regnamespace(quote_ident(@table_schema)), 'CREATE') AS in_table_schema,
	       has_schema_privilege(to_regnamespace(quote_ident(@state_schema)), 'CREATE') AS in_state_schema,
	       NOT EXISTS (SELECT FROM pg_class
	                   WHERE relnamespace = to_regnamespace(quote_ident(@table_schema)) AND relname = @table_name
	                     AND NOT pg_has_role(relowner, 'USAGE')) AS owns_table,
	       NOT EXISTS (SELECT FROM pg_class
	                   WHERE relnamespace = to_regnamespace(quote_ident(@state_schema)) AND relname = @definitions
	                     AND NOT has_table_privilege(oid, 'INSERT')) AS define,
	       coalesce((SELECT pg_get_userbyid(relowner)::text FROM pg_class
	                 WHERE relnamespace = to_regnamespace(quote_ident(@state_schema)) AND relname = @definitions
	                   AND NOT pg_has_role(relowner, 'USAGE')), '') AS state_owner
	FROM has_database_privilege(current_database(), 'CREATE') in_database`

// ReadCreationPrivileges returns what the role of conn may create for an outbox.
func ReadCreationPrivileges(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (CreationPrivileges, error) {
	return queryOne[CreationPrivileges](ctx, conn, "read privileges", creationPrivilegesSQL, pgx.StrictNamedArgs{
		"table_schema": outbox.Table.Schema,
		"table_name":   outbox.Table.Name,
		"state_schema": outbox.StateSchema,
		"definitions":  outbox.DefinitionTable().Name,
	})
}
