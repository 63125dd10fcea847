package catalog

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/stateschema"
)

// ALTER DEFAULT PRIVILEGES can give an application's role access to every new table, and thus let it
// forge a receipt. The migrations revoke such grants from the tables that they create, but restoring
// a dump creates the tables again. This file finds the grants that have come back that way.

// DefaultGrant is a role whose privileges on some of our tables match default privileges. Both
// fields are written as in SQL.
type DefaultGrant struct {
	Grantee string
	Tables  string
}

func readDefaultGrants(ctx context.Context, conn *pg.Conn, state stateschema.Schema) ([]DefaultGrant, error) {
	grants, err := queryAll[DefaultGrant](ctx, conn, state.DefaultGrantsSQL())
	if err != nil {
		return nil, fmt.Errorf("read privileges in schema %s: %w", state.Name, err)
	}

	return grants, nil
}

const inboxSchemasSQL = `SELECT ARRAY(SELECT schemaname::text FROM pg_tables WHERE tablename = $1 ORDER BY 1)`

// ReadInboxDefaultGrants returns such grants on the tables of all inboxes in the database.
func ReadInboxDefaultGrants(ctx context.Context, conn *pg.Conn) ([]DefaultGrant, error) {
	var schemas []string
	if err := conn.QueryRow(ctx, inboxSchemasSQL, stateschema.InboxHistory).Scan(&schemas); err != nil {
		return nil, fmt.Errorf("list inboxes: %w", err)
	}

	var all []DefaultGrant

	for _, name := range schemas {
		grants, err := readDefaultGrants(ctx, conn, stateschema.Schema{Name: name, History: stateschema.InboxHistory})
		if err != nil {
			return nil, err
		}

		all = append(all, grants...)
	}

	return all, nil
}
