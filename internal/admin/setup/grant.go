package setup

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// forwarderGrant is one of the statements that let a role run a forwarder.
type forwarderGrant struct {
	sql string

	// conditions on the role's row of pg_roles are all true if it has the privileges.
	conditions []string

	// grantor is who may run the statement.
	grantor string
}

func forwarderGrants(outbox definition.Outbox, server catalog.Server, role string) []forwarderGrant {
	const administrator = "the PostgreSQL administrator"

	grantee := pg.ReadableIdentifier(role)

	membership := func(group string) forwarderGrant {
		return forwarderGrant{
			sql:        fmt.Sprintf("GRANT %s TO %s;", group, grantee),
			conditions: []string{fmt.Sprintf("pg_has_role(oid, '%s', 'USAGE')", group)},
			grantor:    administrator,
		}
	}

	// For the kind "schema", name is app, as in has_schema_privilege, and identifier is SCHEMA app, as in GRANT.
	onObject := func(kind, name, identifier string, privileges ...string) forwarderGrant {
		grant := forwarderGrant{
			sql:     fmt.Sprintf("GRANT %s ON %s TO %s;", strings.Join(privileges, ", "), identifier, grantee),
			grantor: "the owner of the " + kind,
		}

		for _, privilege := range privileges {
			grant.conditions = append(grant.conditions, fmt.Sprintf("has_%s_privilege(oid, %s, '%s')", kind, pg.QuoteLiteral(name), privilege))
		}

		return grant
	}

	replication := forwarderGrant{
		sql:        "ALTER ROLE " + grantee + " REPLICATION;",
		conditions: []string{"(rolreplication OR rolsuper)"},
		grantor:    administrator,
	}
	if server.Provider == catalog.ProviderRDS {
		replication = membership("rds_replication")
	}

	grants := []forwarderGrant{
		replication,
		membership("pg_read_all_stats"),
		onObject("database", server.Database, "DATABASE "+pg.ReadableIdentifier(server.Database), "CONNECT", "TEMPORARY"),
	}

	for _, schema := range []string{outbox.Table.Schema, outbox.StateSchema} {
		grants = append(grants, onObject("schema", schema, "SCHEMA "+pg.ReadableIdentifier(schema), "USAGE"))
	}

	required := catalog.RequiredGrants(outbox)
	for _, grant := range append(required.Internal(), required.Outbox) {
		table := catalog.SQLName(grant.Table)
		grants = append(grants, onObject("table", table, table, grant.Privileges...))
	}

	if outbox.HasArchive() {
		schema := outbox.Archive.Schema
		table := catalog.SQLName(outbox.Archive)

		if schema != outbox.Table.Schema {
			grants = append(grants, onObject("schema", schema, "SCHEMA "+pg.ReadableIdentifier(schema), "USAGE"))
		}

		grants = append(grants, onObject("table", table, table, "INSERT"))
	}

	return grants
}

// RoleSQL returns the statements that make [catalog.ForwarderRole] a least-privilege role for the forwarder.
func RoleSQL(outbox definition.Outbox, server catalog.Server) []string {
	return roleSQL(outbox, server, catalog.ForwarderRole, !server.HasForwarderRole)
}

// RoleSQL is like the function [RoleSQL], but for Options.Grant if that is set.
func (p *Plan) RoleSQL() []string {
	if p.opts.Grant == "" {
		return RoleSQL(p.opts.Outbox, p.Server)
	}

	return roleSQL(p.opts.Outbox, p.Server, p.opts.Grant, p.isGranteeMissing)
}

func roleSQL(outbox definition.Outbox, server catalog.Server, role string, isMissing bool) (statements []string) {
	for _, grant := range forwarderGrants(outbox, server, role) {
		statements = append(statements, grant.sql)
	}

	// The first statement permits replication, which CREATE ROLE can do too.
	if isMissing {
		statements[0] = createRoleSQL(server, role)
	}

	return statements
}

func createRoleSQL(server catalog.Server, role string) string {
	if server.Provider == catalog.ProviderRDS {
		return "CREATE ROLE " + pg.ReadableIdentifier(role) + " LOGIN IN ROLE rds_replication;"
	}

	return "CREATE ROLE " + pg.ReadableIdentifier(role) + " LOGIN REPLICATION;"
}

// roleMatchesSQL takes a condition (%s) and the name of a role ($1).
const roleMatchesSQL = `SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = $1::text AND %s)`

// checkGrantee looks up the role that --grant names. A missing role is an error, except in a dry run,
// whose script creates the role.
func (p *Planner) checkGrantee(ctx context.Context, role string) (isMissing bool, err error) {
	var exists bool
	if err := p.conn.QueryRow(ctx, fmt.Sprintf(roleMatchesSQL, "true"), role).Scan(&exists); err != nil {
		return false, fmt.Errorf("look up role %s: %w", role, err)
	}

	if !exists && !p.opts.DryRun {
		return true, fault.NewUsage(fmt.Sprintf("--grant: role %q does not exist", role),
			"correct the name, or have the PostgreSQL administrator create the role, with a password: "+createRoleSQL(p.Plan.Server, role))
	}

	return !exists, nil
}

// lockGrantsSQL precedes a grant in its transaction, because concurrent grants on one object fail.
const lockGrantsSQL = `SELECT pg_advisory_xact_lock(%d); `

// applyGrants grants what the current role may, and notes the rest in p.Plan.RemainingGrants.
func (p *Planner) applyGrants(ctx context.Context) error {
	role := p.opts.Grant
	if role == "" {
		return nil
	}

	for _, grant := range forwarderGrants(p.opts.Outbox, p.Plan.Server, role) {
		_, err := p.conn.Exec(ctx, fmt.Sprintf(lockGrantsSQL, pg.MigrationLock)+grant.sql)
		if err != nil && pg.SQLState(err) != pgerrcode.InsufficientPrivilege {
			return fmt.Errorf("grant privileges to %s: %w", role, err)
		}

		// A GRANT that has no effect may only warn, and one that is denied may be unnecessary.
		var isGranted bool

		query := fmt.Sprintf(roleMatchesSQL, strings.Join(grant.conditions, " AND "))
		if err := p.conn.QueryRow(ctx, query, role).Scan(&isGranted); err != nil {
			return fmt.Errorf("read privileges of %s: %w", role, err)
		}

		if !isGranted {
			p.Plan.RemainingGrants = append(p.Plan.RemainingGrants, grant.sql+" -- as "+grant.grantor)
		}
	}

	return p.warnIfGranteeIsProducer(ctx, role)
}

// isProducerSQL reports whether role $1 may insert into table $2. A role that has the privileges of the current
// one does not count, because it gains nothing from a grant.
const isProducerSQL = `
	SELECT has_any_column_privilege($1::text, $2::text, 'INSERT') AND NOT pg_has_role($1::text, current_user, 'USAGE')`

// warnIfGranteeIsProducer warns if the privileges of a forwarder have gone to what seems to be the application's
// role. That is no error, because an application with an embedded forwarder may have only one role.
func (p *Planner) warnIfGranteeIsProducer(ctx context.Context, role string) error {
	isProducer, err := pg.QueryValue[bool](ctx, p.conn, "read privileges of "+role, isProducerSQL, role, catalog.SQLName(p.opts.Table))
	if err != nil || !isProducer {
		return err
	}

	grantee := pg.ReadableIdentifier(role)

	var tables []string
	for _, grant := range catalog.RequiredGrants(p.opts.Outbox).Internal() {
		tables = append(tables, catalog.SQLName(grant.Table))
	}

	fix := rules.AsOwner("REVOKE ALL ON %s FROM %s", strings.Join(tables, ", "), grantee) +
		", unless that role runs a forwarder; it does not need REPLICATION either"

	p.Plan.Findings.Warn(fault.CodeTableExposed, fix,
		"--grant is meant for the forwarder's role, but %s writes events: it can now change receipts, "+
			"and a false receipt can cause an undelivered row to be deleted", grantee)

	return nil
}
