package catalog

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/stateschema"
)

// CheckStateOwner fails if another role may have planted the state schema. It reads only the catalog, so
// it is safe to call before any statement on the tables of that schema.
func CheckStateOwner(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	_, err := conn.Exec(ctx, stateschema.Outbox(outbox.StateSchema).CheckOwnerSQL(outbox.Table.Schema, outbox.Table.Name))

	if serverErr, ok := errors.AsType[*pgconn.PgError](err); ok && serverErr.Code == pgerrcode.InvalidSchemaDefinition {
		const hint = "if you trust that role, repeat the command as that role or name its outbox table with --table; " +
			"otherwise choose another --state-schema"

		return fault.NewOperator(fault.CodeSchemaOwner, serverErr.Message, hint, nil)
	}
	if err != nil {
		return fmt.Errorf("read the owner of schema %s: %w", outbox.StateSchema, err)
	}

	return nil
}

// isDisposableSQL takes the name of the schema, those of our tables, and the comment that marks it as ours.
// Indexes, identity sequences and row types depend on their tables, not on the schema.
const isDisposableSQL = `
	SELECT obj_description(n.oid, 'pg_namespace') IS NOT DISTINCT FROM $3::text AND NOT EXISTS (
	           SELECT
	           FROM pg_depend d
	           LEFT JOIN pg_class c ON d.classid = 'pg_class'::regclass AND c.oid = d.objid
	           WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = n.oid AND d.deptype = 'n'
	             AND (c.relname = ANY ($2::name[])) IS NOT TRUE
	             AND (d.classid = 'pg_proc'::regclass
	                  AND d.objid = to_regprocedure(format('%I.outbox_advance_sequence()', nspname))) IS NOT TRUE
	             AND NOT EXISTS (SELECT FROM pg_depend
	                             WHERE classid = d.classid AND objid = d.objid AND deptype = 'i')
	       )
	FROM pg_namespace n
	WHERE nspname = $1`

// IsStateSchemaDisposable reports whether the migrations have created the state schema, which must exist,
// and whether it contains only their objects.
func IsStateSchemaDisposable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (isDisposable bool, err error) {
	row := conn.QueryRow(ctx, isDisposableSQL, outbox.StateSchema, stateschema.Outbox(outbox.StateSchema).Tables(), stateschema.Comment)
	if err := row.Scan(&isDisposable); err != nil {
		return false, fmt.Errorf("read schema %s: %w", outbox.StateSchema, err)
	}

	return isDisposable, nil
}
