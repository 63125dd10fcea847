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

// CheckStateOwner fails if the state schema, or one of its tables, belongs to a role that the
// current one has no reason to trust. owner.sql of package stateschema lists those that it trusts.
//
// Any role with CREATE on the database can create the schema outbox_cdc before setup does, and put
// a table outbox_receipt with a trigger into it. If an administrator then wrote a receipt, that
// trigger would run with the administrator's privileges.
//
// The check reads only the catalog, so it is safe to call before any statement on those tables.
func CheckStateOwner(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	_, err := conn.Exec(ctx, stateschema.Outbox(outbox.StateSchema).CheckOwnerSQL(outbox.Table.Schema, outbox.Table.Name))

	// The statement reports an untrusted owner by raising this SQLSTATE.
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
