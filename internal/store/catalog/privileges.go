package catalog

import (
	"context"
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/stateschema"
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
		Gaps:        grant("outbox_gap", "SELECT", "INSERT", "DELETE"),
		Sources:     grant("outbox_source", "SELECT", "INSERT", "UPDATE"),
		Migrations:  grant(stateschema.OutboxHistory, "SELECT"),
	}
}

// Internal returns the grants on the forwarder's own tables, which excludes the outbox.
func (g Grants) Internal() []Grant {
	return []Grant{g.DeadLetters, g.Definitions, g.Gaps, g.Migrations, g.Receipts, g.Sources}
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
