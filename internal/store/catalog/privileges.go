package catalog

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Grant is a set of privileges on a table.
type Grant struct {
	Table      decode.TableName
	Privileges []string
}

// SQL returns the statement that gives the privileges to a role.
func (g Grant) SQL(role string) string {
	return fmt.Sprintf("GRANT %s ON %s TO %s",
		strings.Join(g.Privileges, ", "), SQLName(g.Table), pg.ReadableIdentifier(role))
}

// Grants lists the privileges that the forwarder's role needs on each table.
type Grants struct {
	Outbox      Grant
	Definitions Grant
	DeadLetters Grant
	Receipts    Grant
	Requests    Grant
	Gaps        Grant
	Sources     Grant
	Migrations  Grant
}

// RequiredGrants returns the privileges that are needed to forward and repair an outbox.
func RequiredGrants(outbox definition.Outbox) Grants {
	grant := func(table string, privileges ...string) Grant {
		return Grant{Table: outbox.StateTable(table), Privileges: privileges}
	}

	return Grants{
		Outbox:      Grant{Table: outbox.Table, Privileges: []string{"SELECT", "DELETE"}},
		Definitions: grant(outbox.DefinitionTable().Name, "SELECT"),
		DeadLetters: grant(outbox.DeadLetterTable().Name, "SELECT", "INSERT", "UPDATE"),
		Receipts:    grant("outbox_receipt", "SELECT", "INSERT", "UPDATE", "DELETE"),
		Requests:    grant("outbox_request", "SELECT", "INSERT", "UPDATE", "DELETE"),
		Gaps:        grant("outbox_gap", "SELECT", "INSERT", "DELETE"),
		Sources:     grant("outbox_source", "SELECT", "INSERT", "UPDATE"),
		Migrations:  grant(migrations.OutboxHistory, "SELECT"),
	}
}

// Internal returns the grants on the forwarder's own tables, which excludes the outbox.
func (g Grants) Internal() []Grant {
	return []Grant{g.DeadLetters, g.Definitions, g.Gaps, g.Migrations, g.Receipts, g.Requests, g.Sources}
}

// isGrantMissingSQL reports whether any of the privileges $3 on table $1.$2 is missing. It takes no lock, and is
// false if the table does not exist.
const isGrantMissingSQL = `
	SELECT coalesce(bool_or(NOT has_table_privilege(c.oid, privilege)), false)
	FROM pg_class c, unnest($3::text[]) AS privilege
	WHERE c.relnamespace = to_regnamespace(quote_ident($1)) AND c.relname = $2`

// missingGrants returns the grants that the current role does not have in full.
func missingGrants(ctx context.Context, conn *pg.Conn, grants ...Grant) ([]Grant, error) {
	var missing []Grant

	for _, grant := range grants {
		var isMissing bool

		row := conn.QueryRow(ctx, isGrantMissingSQL, grant.Table.Schema, grant.Table.Name, grant.Privileges)
		if err := row.Scan(&isMissing); err != nil {
			return nil, fmt.Errorf("read privileges on %s: %w", grant.Table, err)
		}

		if isMissing {
			missing = append(missing, grant)
		}
	}

	return missing, nil
}

// Restrictions are what an administrator has taken from the current role, although every role has it by default.
type Restrictions struct {
	// Functions are the signatures of the system functions that the role needs, and may not execute.
	Functions []string

	// Tables are the state tables in which row-level security applies to the role, without any policy.
	Tables []string

	// UntriggeredTables are the state tables in which a trigger that every insert needs is disabled.
	UntriggeredTables []string
}

const restrictionsSQL = `
	SELECT ARRAY(SELECT oid::regprocedure::text
	             FROM pg_proc
	             WHERE pronamespace = 'pg_catalog'::regnamespace
	               AND proname IN ('pg_logical_emit_message', 'pg_try_advisory_lock', 'pg_try_advisory_xact_lock',
	                               'pg_current_snapshot', 'pg_current_wal_flush_lsn', 'pg_current_wal_insert_lsn')
	               AND NOT has_function_privilege(oid, 'EXECUTE')
	             ORDER BY 1),
	       ARRAY(SELECT oid::regclass::text
	             FROM pg_class
	             WHERE relnamespace = to_regnamespace(quote_ident($1)) AND relname = ANY ($2) AND row_security_active(oid)
	               AND NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = pg_class.oid)
	             ORDER BY 1),
	       ARRAY(SELECT DISTINCT tgrelid::regclass::text
	             FROM pg_trigger
	             JOIN pg_class c ON c.oid = tgrelid
	             WHERE relnamespace = to_regnamespace(quote_ident($1)) AND relname = ANY ($2)
	               AND tgname IN ('advance_sequence', 'set_derived_column') AND tgenabled = 'D'
	             ORDER BY 1)`

// ReadRestrictions returns the restrictions that would make a forwarder or a recovery fail.
func ReadRestrictions(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (Restrictions, error) {
	var tables []string
	for _, grant := range RequiredGrants(outbox).Internal() {
		tables = append(tables, grant.Table.Name)
	}

	var r Restrictions
	if err := conn.QueryRow(ctx, restrictionsSQL, outbox.StateSchema, tables).Scan(&r.Functions, &r.Tables, &r.UntriggeredTables); err != nil {
		return r, fmt.Errorf("read restrictions of the role: %w", err)
	}

	return r, nil
}

// DefaultGrant is a role whose privileges on outbox-cdc's own tables match default privileges. Both
// fields are written as in SQL.
//
// ALTER DEFAULT PRIVILEGES can give an application's role access to every new table, and thus let it
// forge the record of a delivery. The migrations revoke such grants, but restoring a dump creates the
// tables again and restores the grants.
type DefaultGrant struct {
	Grantee string
	Tables  string
}

func readDefaultGrants(ctx context.Context, conn *pg.Conn, state migrations.State) ([]DefaultGrant, error) {
	return queryAll[DefaultGrant](ctx, conn, "read privileges in schema "+state.Schema, state.DefaultGrantsSQL())
}

const inboxSchemasSQL = `SELECT ARRAY(SELECT schemaname::text FROM pg_tables WHERE tablename = $1 ORDER BY 1)`

// ReadInboxDefaultGrants returns each [DefaultGrant] on the tables of any inbox in the database.
func ReadInboxDefaultGrants(ctx context.Context, conn *pg.Conn) ([]DefaultGrant, error) {
	var schemas []string
	if err := conn.QueryRow(ctx, inboxSchemasSQL, migrations.InboxHistory).Scan(&schemas); err != nil {
		return nil, fmt.Errorf("list inboxes: %w", err)
	}

	var all []DefaultGrant

	for _, name := range schemas {
		grants, err := readDefaultGrants(ctx, conn, migrations.State{Schema: name, History: migrations.InboxHistory})
		if err != nil {
			return nil, err
		}

		all = append(all, grants...)
	}

	return all, nil
}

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
