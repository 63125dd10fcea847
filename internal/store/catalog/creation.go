package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// CreationPrivileges say which parts of an outbox the current role may create.
type CreationPrivileges struct {
	// InDatabase allows for a schema or a publication.
	InDatabase bool

	// These are nil if the schema does not exist.
	InTableSchema *bool
	InStateSchema *bool

	// OwnsTable is true if the outbox table does not exist.
	OwnsTable bool

	// Define allows for storing a definition. It is true if the table of definitions does not exist.
	Define bool

	// StateOwner owns the table of definitions. It is empty if there is none, or the current role can act as that.
	StateOwner string
}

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

// ReadCreationPrivileges returns those of the role of conn.
func ReadCreationPrivileges(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (CreationPrivileges, error) {
	privileges, err := queryOptional[CreationPrivileges](ctx, conn, creationPrivilegesSQL, pgx.StrictNamedArgs{
		"table_schema": outbox.Table.Schema,
		"table_name":   outbox.Table.Name,
		"state_schema": outbox.StateSchema,
		"definitions":  outbox.DefinitionTable().Name,
	})
	if err != nil {
		return CreationPrivileges{}, fmt.Errorf("read privileges: %w", err)
	}

	return *privileges, nil
}
