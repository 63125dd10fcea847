package catalog

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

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
