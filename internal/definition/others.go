package definition

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Others returns the other outboxes of the database, so that a command can tell whether they use a
// table or publication that it is about to change. It searches every state schema, that is, every
// schema with a table outbox_definition, that the current role can read.
//
// Any role may have created such a schema. The caller must not run statements on the objects that a
// definition from another schema names, because that could execute an untrusted role's code.
func Others(ctx context.Context, conn *pg.Conn, outbox Outbox) ([]Outbox, error) {
	others, err := List(ctx, conn, outbox.StateSchema)
	if err != nil {
		return nil, err
	}
	others = slices.DeleteFunc(others, func(other Outbox) bool { return other.Slot == outbox.Slot })

	schemas, err := listOtherSchemas(ctx, conn, outbox, true)
	if err != nil {
		return nil, err
	}

	for _, schema := range schemas {
		outboxes, err := List(ctx, conn, schema)
		if fault.IsTransient(err) {
			return nil, err
		}

		// Any other error means that the table merely has the same name as ours. outboxes is then empty.
		others = append(others, outboxes...)
	}

	return others, nil
}

// UnreadableSchemas returns the state schemas that [Others] leaves out for lack of privileges.
func UnreadableSchemas(ctx context.Context, conn *pg.Conn, outbox Outbox) ([]string, error) {
	return listOtherSchemas(ctx, conn, outbox, false)
}

// otherSchemasSQL lists the state schemas except $1: those that the current role can read if $2 is
// true, and otherwise the rest.
const otherSchemasSQL = `
	SELECT nspname::text
	FROM pg_class c
	JOIN pg_namespace n ON n.oid = relnamespace
	WHERE relname = 'outbox_definition' AND relkind = 'r' AND relpersistence = 'p' AND nspname <> $1
	  AND (has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')) = $2
	ORDER BY 1`

func listOtherSchemas(ctx context.Context, conn *pg.Conn, outbox Outbox, readable bool) ([]string, error) {
	return pg.QueryStrings(ctx, conn, "list state schemas", otherSchemasSQL, outbox.StateSchema, readable)
}
