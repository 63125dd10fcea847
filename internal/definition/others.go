package definition

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// This file finds the other outboxes of a database, including those of other state schemas. They may
// use the same table or publication, which a command must not change without regard for them.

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
	rows, _ := conn.Query(ctx, otherSchemasSQL, outbox.StateSchema, readable) // CollectRows returns the error.

	schemas, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return nil, fmt.Errorf("list state schemas: %w", err)
	}

	return schemas, nil
}

// UnreadableSchemas returns the other state schemas, whose outboxes [Others] cannot list.
func UnreadableSchemas(ctx context.Context, conn *pg.Conn, outbox Outbox) ([]string, error) {
	return listOtherSchemas(ctx, conn, outbox, false)
}

// Others returns all other outboxes of the database: those of the same state schema, and those of any
// other that the current role can read.
//
// Any role may have created such a schema. Its definitions are a reason for caution, but no statement may
// be run on the objects that they name.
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
