package catalog

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Writer is a role that has been granted a privilege to change a table or some of its columns.
//
// A role that can write to outbox-cdc's own tables could forge the record of a delivery, and thus
// have an undelivered row deleted. The check command warns about such a role unless IsOwner,
// IsForwarder or CanWriteOutbox shows that it is trusted anyway.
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

// writersSQL returns a [Writer] for each role that is granted a privilege on the target table.
//   - target is the table in question, and outbox the table that it is compared with.
//   - writer has the grantees, of the table or of a column. PUBLIC is among them, but not in pg_roles.
//   - forwarder has the roles that may use replication, except those that have the privileges of the
//     target's owner. Otherwise it would include a superuser, who counts as a member of every role,
//     and every writer would pass for a forwarder's role.
const writersSQL = `
	WITH target AS (
		SELECT oid, relowner, coalesce(relacl, acldefault('r', relowner)) AS acl
		FROM pg_class
		WHERE relnamespace = to_regnamespace(quote_ident(@target_schema)) AND relname = @target_table
	), outbox AS (
		SELECT oid, relowner, relrowsecurity
		FROM pg_class
		WHERE relnamespace = to_regnamespace(quote_ident(@outbox_schema)) AND relname = @outbox_table
	), writer AS (
		SELECT grantee FROM target, aclexplode(acl) WHERE privilege_type = @privilege::text
		UNION
		SELECT grantee
		FROM target, pg_attribute, aclexplode(attacl)
		WHERE attrelid = target.oid AND NOT attisdropped AND privilege_type = @privilege::text
	), forwarder AS (
		SELECT r.oid
		FROM target, pg_roles r
		WHERE (rolreplication OR pg_has_role(r.oid, to_regrole('rds_replication'), 'USAGE'))
		  AND NOT pg_has_role(r.oid, relowner, 'USAGE')
	)
	SELECT coalesce(quote_ident(r.rolname), 'PUBLIC') AS grantee,
	       writer.grantee = target.relowner AS is_owner,
	       EXISTS (SELECT FROM forwarder WHERE pg_has_role(forwarder.oid, r.oid, 'USAGE')) AS is_forwarder,
	       CASE WHEN @privilege::text IN ('INSERT', 'UPDATE')
	            THEN has_any_column_privilege(coalesce(r.rolname, 'public'), outbox.oid, @privilege::text)
	            ELSE has_table_privilege(coalesce(r.rolname, 'public'), outbox.oid, @privilege::text)
	       END AND (NOT outbox.relrowsecurity OR r.rolbypassrls OR r.oid = outbox.relowner) IS TRUE AS can_write_outbox
	FROM target, outbox, writer
	LEFT JOIN pg_roles r ON r.oid = writer.grantee
	ORDER BY 1`

// ReadWriters returns the roles with a privilege, such as INSERT, on a table.
// The result is empty if that table or the outbox does not exist.
func ReadWriters(ctx context.Context, conn *pg.Conn, table, outbox decode.TableName, privilege string) ([]Writer, error) {
	return queryAll[Writer](ctx, conn, "read privileges on "+table.String(), writersSQL, pgx.StrictNamedArgs{
		"privilege":     privilege,
		"target_schema": table.Schema,
		"target_table":  table.Name,
		"outbox_schema": outbox.Schema,
		"outbox_table":  outbox.Name,
	})
}

// blockedWritersSQL takes the schema ($1) and the name ($2) of a table. It lists the roles that have the INSERT
// privilege, that row-level security applies to, and that no permissive policy for INSERT covers.
//
// A role that cannot log in counts only if it is a grantee whose privileges no member inherits, and is thus used
// with SET ROLE. Otherwise its members are examined, which may have policies of their own.
const blockedWritersSQL = `
	SELECT coalesce(array_agg(quote_ident(r.rolname) ORDER BY r.rolname), '{}')
	FROM pg_class t, pg_roles r
	WHERE t.relnamespace = to_regnamespace(quote_ident($1)) AND t.relname = $2 AND t.relrowsecurity
	  AND has_any_column_privilege(r.oid, t.oid, 'INSERT')
	  AND (r.rolcanlogin
	       OR (r.oid IN (SELECT grantee FROM aclexplode(t.relacl))
	           AND NOT EXISTS (SELECT FROM pg_auth_members WHERE roleid = r.oid AND pg_has_role(member, roleid, 'USAGE'))))
	  AND NOT (r.rolsuper OR r.rolbypassrls)
	  AND (t.relforcerowsecurity OR NOT pg_has_role(r.oid, t.relowner, 'USAGE'))
	  AND NOT EXISTS (SELECT FROM pg_policy, unnest(polroles) covered
	                  WHERE polrelid = t.oid AND polpermissive AND polcmd IN ('a', '*')
	                    AND CASE covered WHEN 0 THEN true ELSE pg_has_role(r.oid, covered, 'USAGE') END)`

// ReadBlockedWriters returns the roles that may insert into a table, but whose every row is rejected by row-level
// security. They are written as in SQL.
func ReadBlockedWriters(ctx context.Context, conn *pg.Conn, table decode.TableName) ([]string, error) {
	return pg.QueryValue[[]string](ctx, conn, "read the policies of "+table.String(), blockedWritersSQL, table.Schema, table.Name)
}
