package catalog

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Schema says which migrations of a set have been applied to a database.
//
// The migrations create outbox-cdc's own tables in the state schema. Unless the user has an outbox
// table of their own, they also create the standard table, together with a function such as
// outbox_append. That function is what tells the standard table from a user's table in the catalog.
type Schema struct {
	// Set omits the standard table if the user has a table of their own, or if it has been dropped.
	Set migrations.Set

	// Exists and TableExists report whether Set.Schema and Set.Table exist.
	Exists      bool
	TableExists bool

	// IsTableDropped means that a stored outbox has lost its table, which no migration recreates.
	IsTableDropped bool

	// HasAppendFunction reports whether the function of the standard table exists.
	HasAppendFunction bool

	// Role is the current role. MissingPrivilege is what it needs in order to read the version, as
	// written in a GRANT statement, or empty.
	Role             string
	MissingPrivilege string

	// Version is the highest recorded migration, or 0 if none is recorded. All outboxes of a state
	// schema have the same.
	Version int

	// MissingTables are those of the latest version that the state schema does not contain.
	MissingTables []string

	DefaultGrants []DefaultGrant
}

// Migrations returns the migrations of an outbox. A column mapping describes a user's table, so
// the standard table is then omitted.
func Migrations(outbox definition.Outbox) migrations.Set {
	set := migrations.OutboxWithState(outbox.Table.Schema, outbox.Table.Name, outbox.StateSchema)
	if !outbox.Columns.IsZero() {
		return set.WithoutStandardTable()
	}

	return set
}

// Table returns the name of the outbox or inbox table.
func (s Schema) Table() decode.TableName {
	return decode.TableName{Schema: s.Set.Schema, Name: s.Set.Table}
}

// IsApplied reports whether a migration of the set has been applied.
func (s Schema) IsApplied(migration migrations.Migration) bool {
	if migration.Optional {
		return s.TableExists
	}

	return migration.Version <= s.Version
}

// Pending returns the migrations that are to be applied. There are none if the version is unreadable.
func (s Schema) Pending() []migrations.Migration {
	if s.MissingPrivilege != "" {
		return nil
	}

	return slices.DeleteFunc(slices.Clone(s.Set.Migrations), s.IsApplied)
}

// ReadOutboxSchema is [ReadSchema] for the migrations of an outbox.
func ReadOutboxSchema(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (Schema, error) {
	schema, err := ReadSchema(ctx, conn, Migrations(outbox))

	// A stored outbox has had a table, so no migration may create one. It may only have been
	// renamed, and an empty table under the former name would hide that.
	if outbox.Lifecycle != definition.Proposed && !schema.TableExists {
		schema.IsTableDropped = true
		schema.Set = schema.Set.WithoutStandardTable()
	}

	return schema, err
}

// ReadSchema reads the recorded version, and what the catalog says about the tables of a set.
func ReadSchema(ctx context.Context, conn *pg.Conn, set migrations.Set) (schema Schema, err error) {
	schema.Set = set
	state := set.State()

	if err := schema.readVersion(ctx, conn); err != nil {
		return schema, fmt.Errorf("read schema version: %w", err)
	}

	// The tables are read after the version, so that those of a concurrent migration do not seem to have been dropped.
	row := conn.QueryRow(ctx, schemaObjectsSQL, set.Schema, set.Table, state.Schema, state.Tables())
	if err := row.Scan(&schema.Exists, &schema.TableExists, &schema.HasAppendFunction, &schema.MissingTables); err != nil {
		return schema, fmt.Errorf("list tables: %w", err)
	}

	if isUserTable := schema.TableExists && !schema.HasAppendFunction; isUserTable {
		schema.Set = set.WithoutStandardTable()
	}

	schema.DefaultGrants, err = readDefaultGrants(ctx, conn, state)

	return schema, err
}

const (
	// schemaObjectsSQL takes the schema and name of the outbox or inbox table, the state schema, and its tables.
	schemaObjectsSQL = `
		SELECT n.oid IS NOT NULL AS schema_exists,
		       EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = $2::text::name) AS table_exists,
		       EXISTS (SELECT FROM pg_proc
		               WHERE pronamespace = n.oid AND proname = ($2::text || '_append')::name) AS has_append_function,
		       ARRAY(SELECT wanted
		             FROM unnest($4::text[]) AS wanted
		             WHERE NOT EXISTS (SELECT FROM pg_class
		                               WHERE relnamespace = state.oid AND relname = wanted::name)) AS missing_tables
		FROM (SELECT) AS one_row
		LEFT JOIN pg_namespace n ON n.nspname = $1
		LEFT JOIN pg_namespace state ON state.nspname = $3`

	// historyAccessSQL takes the schema and name of the history table.
	historyAccessSQL = `
		SELECT current_user::text,
		       history.oid IS NOT NULL AS has_history,
		       coalesce(has_schema_privilege(state.oid, 'USAGE'), true) AS can_use,
		       coalesce(has_table_privilege(history.oid, 'SELECT'), true) AS can_select
		FROM (SELECT) AS one_row
		LEFT JOIN pg_namespace state ON state.nspname = $1
		LEFT JOIN pg_class history ON history.relnamespace = state.oid AND history.relname = $2`

	versionSQL = `SELECT coalesce(max(version), 0) FROM %s`
)

// readVersion sets Role, and either Version or MissingPrivilege.
func (s *Schema) readVersion(ctx context.Context, conn *pg.Conn) error {
	history := decode.TableName{Schema: s.Set.StateSchema, Name: s.Set.History}

	var hasHistory, canUse, canSelect bool

	row := conn.QueryRow(ctx, historyAccessSQL, history.Schema, history.Name)
	if err := row.Scan(&s.Role, &hasHistory, &canUse, &canSelect); err != nil {
		return err
	}

	switch {
	case !canUse:
		s.MissingPrivilege = "USAGE ON SCHEMA " + pg.ReadableIdentifier(history.Schema)
	case !canSelect:
		s.MissingPrivilege = "SELECT ON " + SQLName(history)
	case hasHistory:
		return conn.QueryRow(ctx, fmt.Sprintf(versionSQL, history.Sanitize())).Scan(&s.Version)
	}

	return nil
}

// CheckStateOwner fails if the state schema, or one of its tables, belongs to a role that the
// current one has no reason to trust. owner.sql of package migrations lists those that it trusts.
//
// Any role with CREATE on the database can create the schema outbox_cdc before setup does, and put
// a table outbox_receipt with a trigger into it. If an administrator then wrote a receipt, that
// trigger would run with the administrator's privileges.
//
// The check reads only the catalog, so it is safe to call before any statement on those tables.
func CheckStateOwner(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	_, err := conn.Exec(ctx, migrations.OutboxState(outbox.StateSchema).CheckOwnerSQL(outbox.Table.Schema, outbox.Table.Name))

	// The statement reports an untrusted owner by raising this SQLSTATE.
	if serverErr, ok := errors.AsType[*pgconn.PgError](err); ok && serverErr.Code == pgerrcode.InvalidSchemaDefinition {
		return fault.NewOperator(fault.CodeSchemaOwner, serverErr.Message, "", nil)
	}
	if err != nil {
		return fmt.Errorf("read the owner of schema %s: %w", outbox.StateSchema, err)
	}

	return nil
}

// IsStateSchemaDisposable reports whether uninstall may drop the state schema, which holds
// outbox-cdc's own tables and must exist. It may if the migrations have created the schema, and the
// schema contains only their objects. A schema that existed before setup, or to which a user has
// added a view, has to stay.
func IsStateSchemaDisposable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (bool, error) {
	return pg.QueryValue[bool](ctx, conn, "read schema "+outbox.StateSchema, isDisposableSQL,
		outbox.StateSchema, migrations.OutboxState(outbox.StateSchema).Tables(), migrations.SchemaComment)
}

// isDisposableSQL is true if schema $1 has the comment $3, which marks it as ours, and contains
// nothing but our tables, $2, and our functions.
//
// pg_depend has a row for each object in the schema. Indexes, identity sequences and row types
// depend on their tables instead. The subquery sets our objects aside, so any row that remains is
// a user's. It uses IS NOT TRUE because a test can be NULL, as the first is for a function.
const isDisposableSQL = `
	SELECT obj_description(n.oid, 'pg_namespace') IS NOT DISTINCT FROM $3::text AND NOT EXISTS (
	           SELECT
	           FROM pg_depend d
	           LEFT JOIN pg_class c ON d.classid = 'pg_class'::regclass AND c.oid = d.objid
	           WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = n.oid AND d.deptype = 'n'
	             -- Set aside our tables,
	             AND (c.relname = ANY ($2::name[])) IS NOT TRUE
	             -- our trigger functions,
	             AND (d.classid = 'pg_proc'::regclass
	                  AND d.objid IN (to_regprocedure(format('%I.outbox_advance_sequence()', nspname)),
	                                  to_regprocedure(format('%I.outbox_set_derived_column()', nspname)),
	                                  to_regprocedure(format('%I.outbox_keep_open_dead_letters()', nspname)))) IS NOT TRUE
	             -- and whatever is an internal part of another object.
	             AND NOT EXISTS (SELECT FROM pg_depend
	                             WHERE classid = d.classid AND objid = d.objid AND deptype = 'i')
	       )
	FROM pg_namespace n
	WHERE nspname = $1`
