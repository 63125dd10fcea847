package rules

import (
	"context"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// ForForwarder chooses the hint for a role that is missing a privilege which forwarders need. If the
// role may use replication, it is taken to be the forwarder's, and the hint is fix, the statement that
// grants the privilege. Any other role may be an application's, which must not become able to forge
// delivery records or delete events. The hint is then to use the forwarder's role instead.
func ForForwarder(inst *catalog.Installation, fix string) string {
	if inst.Server.CanReplicate {
		return fix
	}

	return "repeat the command as the forwarder's role; " + inst.Outbox.Command("setup --dry-run") + " prints the statements that create one"
}

// checkDeadLetterPrivileges reports a role that cannot store the events that fail to be published.
func (fs *Findings) checkDeadLetterPrivileges(inst *catalog.Installation) {
	grant := catalog.RequiredGrants(inst.Outbox).DeadLetters

	if inst.DeadLetters != nil && !inst.DeadLetters.Allows(grant.Privileges) {
		fs.Deny(Forwarding, fault.CodeDeadLetterPrivileges, ForForwarder(inst, AsOwner("%s", grant.SQL(inst.Server.Role))),
			"role %s is missing privileges on table %s", inst.Server.Role, grant.Table)
	}
}

// checkReceiptPrivileges reports a role that cannot write receipts, the records of what has been
// delivered. That does not block a running leader, which publishes for a while without them.
func (fs *Findings) checkReceiptPrivileges(inst *catalog.Installation) {
	for _, grant := range inst.MissingReceiptGrants {
		fs.Deny(Start|Setup, fault.CodeReceiptPrivileges, ForForwarder(inst, AsOwner("%s", grant.SQL(inst.Server.Role))),
			"role %s is missing privileges on table %s", inst.Server.Role, grant.Table)
	}
}

// ReplicationRole reports a role that may not use a replication slot.
func ReplicationRole(server catalog.Server) Findings {
	var fs Findings

	switch {
	case !server.CanReplicate:
		fs.Deny(Everything, fault.CodeServerRole, ReplicationHint(server), "role %s is not permitted to read a replication slot", server.Role)

	case server.IsLoginDenied:
		fs.Deny(Everything, fault.CodeServerRole, permitReplicationHint(server, server.LoginRole),
			"login role %s is not permitted to open a replication connection: it does not inherit that from role %s", server.LoginRole, server.Role)
	}

	return fs
}

// TemporaryTables reports a role that may not create temporary tables. They are needed to compare the
// outbox table with the records of what has been delivered.
func TemporaryTables(server catalog.Server) Findings {
	if server.CanCreateTemporary {
		return nil
	}

	fix := AsOwner("GRANT TEMPORARY ON DATABASE %s TO %s", pg.ReadableIdentifier(server.Database), pg.ReadableIdentifier(server.Role))

	var fs Findings
	fs.Deny(Setup|Repair, fault.CodeServerTemporary, fix,
		"role %s may not create the temporary tables that setup, recover, verify and the forwarder need", server.Role)

	return fs
}

// DefaultGrants warns about grants on our tables that probably stem from ALTER DEFAULT PRIVILEGES.
// They may be deliberate, so revoking them is left to the user.
func DefaultGrants(grants []catalog.DefaultGrant) Findings {
	var fs Findings

	for _, grant := range grants {
		fix := AsOwner("REVOKE ALL ON %s FROM %s", grant.Tables, grant.Grantee) + ", unless that role needs them"

		fs.Warn(fault.CodeSchemaExposed, fix, "the grants to %s on %s match default privileges", grant.Grantee, grant.Tables)
	}

	return fs
}

// BlockedWriters warns about the roles that row-level security keeps from inserting events, although they have been
// granted INSERT. Some providers enable row-level security on every new table.
func BlockedWriters(ctx context.Context, conn *pg.Conn, table decode.TableName) (Findings, error) {
	roles, err := catalog.ReadBlockedWriters(ctx, conn, table)

	var fs Findings

	for _, role := range roles {
		policy := pg.ReadableIdentifier("insert_as_" + strings.Trim(role, `"`))
		fix := AsOwner("CREATE POLICY %s ON %s FOR INSERT TO %s WITH CHECK (true)", policy, catalog.SQLName(table), role)

		fs.Warn(fault.CodeTableRowSecurity, fix+", if that role writes events; otherwise revoke its INSERT privilege",
			"row-level security on table %s keeps role %s from inserting events", table, role)
	}

	return fs, err
}
