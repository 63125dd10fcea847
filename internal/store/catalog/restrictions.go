package catalog

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Restrictions are what an administrator has taken from the current role, although every role has it by default.
type Restrictions struct {
	// Functions are the signatures of the system functions that the role needs, and may not execute.
	Functions []string

	// Tables are the state tables in which row-level security applies to the role.
	Tables []string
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
	             ORDER BY 1)`

// ReadRestrictions returns the restrictions that would make a forwarder or a recovery fail.
func ReadRestrictions(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (Restrictions, error) {
	var tables []string
	for _, grant := range RequiredGrants(outbox).Internal() {
		tables = append(tables, grant.Table.Name)
	}

	var r Restrictions
	if err := conn.QueryRow(ctx, restrictionsSQL, outbox.StateSchema, tables).Scan(&r.Functions, &r.Tables); err != nil {
		return r, fmt.Errorf("read restrictions of the role: %w", err)
	}

	return r, nil
}
