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

// isGrantMissingSQL takes no lock on the table. It is false if the table does not exist.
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

// Writer is a role that has been granted a privilege to change a table or some of its columns.
type Writer struct {
	// Grantee is written as in SQL: a quoted role name, or PUBLIC.
	Grantee string

	IsOwner bool

	// IsForwarder reports whether the role, or a member of it, may use replication.
	IsForwarder bool

	// CanWriteOutbox reports whether the role has that privilege on the outbox too, unrestricted by
	// policies.
	CanWriteOutbox bool
}

// writersSQL describes the roles that are granted privilege $4 on the table $1.$2, given the
// outbox $5.$3. It ignores the memberships of owners and superusers, who do not depend on any grant.
const writersSQL = `
	WITH target AS (
		SELECT oid, relnamespace, relowner, coalesce(relacl, acldefault('r', relowner)) AS acl
		FROM pg_class
		WHERE relnamespace = to_regnamespace(quote_ident($1)) AND relname = $2
	), writer AS (
		SELECT grantee FROM target, aclexplode(acl) WHERE privilege_type = $4::text
		UNION
		SELECT grantee
		FROM target, pg_attribute, aclexplode(attacl)
		WHERE attrelid = target.oid AND NOT attisdropped AND privilege_type = $4::text
	), forwarder AS (
		SELECT r.oid
		FROM target, pg_roles r
		WHERE (rolreplication OR pg_has_role(r.oid, to_regrole('rds_replication'), 'USAGE'))
		  AND NOT pg_has_role(r.oid, relowner, 'USAGE')
	)
	SELECT coalesce(quote_ident(r.rolname), 'PUBLIC') AS grantee,
	       writer.grantee = target.relowner AS is_owner,
	       EXISTS (SELECT FROM forwarder WHERE pg_has_role(forwarder.oid, r.oid, 'USAGE')) AS is_forwarder,
	       CASE WHEN $4::text IN ('INSERT', 'UPDATE')
	            THEN has_any_column_privilege(coalesce(r.rolname, 'public'), outbox.oid, $4::text)
	            ELSE has_table_privilege(coalesce(r.rolname, 'public'), outbox.oid, $4::text)
	       END AND (NOT outbox.relrowsecurity OR r.rolbypassrls OR r.oid = outbox.relowner) IS TRUE AS can_write_outbox
	FROM target
	JOIN pg_class outbox ON outbox.relnamespace = to_regnamespace(quote_ident($5)) AND outbox.relname = $3
	CROSS JOIN writer
	LEFT JOIN pg_roles r ON r.oid = writer.grantee
	ORDER BY 1`

// ReadWriters returns the roles with a privilege, such as INSERT, on a table.
// The result is empty if that table or the outbox does not exist.
func ReadWriters(ctx context.Context, conn *pg.Conn, table, outbox decode.TableName, privilege string) ([]Writer, error) {
	writers, err := queryAll[Writer](ctx, conn, writersSQL, table.Schema, table.Name, outbox.Name, privilege, outbox.Schema)
	if err != nil {
		return nil, fmt.Errorf("read privileges on %s: %w", table, err)
	}

	return writers, nil
}
