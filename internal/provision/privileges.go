package provision

import (
	"context"
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/config"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// lacksPrivilegeSQL takes no lock on the table. It is false if the table does not exist.
const lacksPrivilegeSQL = `
SELECT coalesce(bool_or(NOT has_table_privilege(c.oid, privilege)), false)
FROM pg_class c, unnest($3::text[]) AS privilege
WHERE c.relnamespace = to_regnamespace(quote_ident($1)) AND c.relname = $2`

// grant is a set of privileges on a table.
type grant struct {
	table      decode.TableName
	privileges []string
}

func (g grant) sql(role string) string {
	return fmt.Sprintf("GRANT %s ON %s TO %s", strings.Join(g.privileges, ", "), g.table, quoted(role))
}

func receiptGrant(n config.Outbox) grant {
	return grant{decode.TableName{Schema: n.Table.Schema, Name: "outbox_receipt"}, []string{"SELECT", "INSERT", "UPDATE", "DELETE"}}
}

func sourceGrant(n config.Outbox) grant {
	return grant{decode.TableName{Schema: n.Table.Schema, Name: "outbox_source"}, []string{"SELECT", "INSERT", "UPDATE"}}
}

// missingGrants returns the grants that the current role does not hold in full.
func missingGrants(ctx context.Context, conn *pgx.Conn, grants ...grant) ([]grant, error) {
	var missing []grant

	for _, g := range grants {
		var lacks bool
		if err := conn.QueryRow(ctx, lacksPrivilegeSQL, g.table.Schema, g.table.Name, g.privileges).Scan(&lacks); err != nil {
			return nil, fmt.Errorf("read privileges on %s: %w", g.table, err)
		}

		if lacks {
			missing = append(missing, g)
		}
	}

	return missing, nil
}
