package check

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// checkRecoveryPrivileges reports missing privileges that would go unnoticed until an incident.
func (fs *report) checkRecoveryPrivileges(inst *catalog.Installation) {
	role := inst.Server.Role
	grant := catalog.RequiredGrants(inst.Outbox).Outbox

	if inst.Table != nil && !inst.Table.Allows(grant.Privileges) {
		fix := rules.AsOwner("%s", grant.SQL(role))
		if !inst.Table.IsSchemaUsable {
			fix = rules.AsOwner("GRANT USAGE ON SCHEMA %s TO %s; %s",
				pg.ReadableIdentifier(grant.Table.Schema), pg.ReadableIdentifier(role), grant.SQL(role))
		}

		fs.Fail(fault.CodeTablePrivileges, rules.ForForwarder(inst, fix),
			"role %s is missing privileges on %s that recover, replay, verify and prune need", role, grant.Table)
	}

	for _, finding := range rules.TemporaryTables(inst.Server) {
		finding.Fix = rules.ForForwarder(inst, finding.Fix)
		fs.Append(finding)
	}
}

// checkRestrictions reports what a hardened database denies to a role that has all the grants on the tables.
func (fs *report) checkRestrictions(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) error {
	restricted, err := catalog.ReadRestrictions(ctx, conn, inst.Outbox)
	if err != nil {
		return err
	}

	role := pg.ReadableIdentifier(inst.Server.Role)

	if functions := strings.Join(restricted.Functions, ", "); functions != "" {
		fs.Fail(fault.CodePostgres, rules.ForForwarder(inst, rules.AsSuperuser("GRANT EXECUTE ON FUNCTION %s TO %s", functions, role)),
			"role %s may not execute %s", role, functions)
	}

	for _, table := range restricted.Tables {
		fs.Fail(fault.CodePostgres, rules.AsOwner("ALTER TABLE %s DISABLE ROW LEVEL SECURITY", table),
			"table %s has row-level security, which role %s cannot bypass", table, role)
	}

	for _, table := range restricted.UntriggeredTables {
		fs.Fail(fault.CodePostgres, rules.AsOwner("ALTER TABLE %s ENABLE TRIGGER USER", table),
			"a trigger of table %s is disabled, so the forwarder cannot write to that table", table)
	}

	return nil
}

// reportWriters names the roles that can publish events by inserting into the outbox.
func (fs *report) reportWriters(ctx context.Context, conn *pg.Conn, outbox decode.TableName) error {
	writers, err := catalog.ReadWriters(ctx, conn, outbox, outbox, "INSERT")
	if err != nil {
		return err
	}

	var grantees []string
	for _, writer := range writers {
		grantees = append(grantees, writer.Grantee)
	}

	if len(grantees) > 0 {
		fs.Add(rules.LevelOK, fault.CodeTableWriters, "", "INSERT on %s is granted to: %s", outbox, strings.Join(grantees, ", "))
	}

	return nil
}

// checkExposure warns if a role can write to the forwarder's own tables, but not to the outbox table. A
// forged receipt lets the prune command delete an undelivered row, or has a forwarder publish a forged
// dead letter. A deleted receipt makes the recover command publish its rows again.
func (fs *report) checkExposure(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	for _, grant := range catalog.RequiredGrants(outbox).Internal() {
		exposed, err := readExposure(ctx, conn, grant.Table, outbox.Table)
		if err != nil {
			return err
		}

		for _, grantee := range slices.Sorted(maps.Keys(exposed)) {
			fix := rules.AsOwner("REVOKE ALL ON %s FROM %s", catalog.SQLName(grant.Table), grantee)

			fs.Warn(fault.CodeTableExposed, fix, "%s has %s on %s, which bypasses the restrictions on %s",
				grantee, strings.Join(exposed[grantee], ", "), grant.Table, outbox.Table)
		}
	}

	// Default privileges can likewise expose a consumer's inbox tables, where a forged dead letter would
	// reach the consumer's handler.
	grants, err := catalog.ReadInboxDefaultGrants(ctx, conn)
	fs.Append(rules.DefaultGrants(grants)...)

	return err
}

// readExposure returns, by grantee, the privileges to change a table that exceed those on the outbox.
func readExposure(ctx context.Context, conn *pg.Conn, table, outbox decode.TableName) (map[string][]string, error) {
	exposed := map[string][]string{}

	for _, privilege := range []string{"INSERT", "UPDATE", "DELETE", "TRUNCATE"} {
		writers, err := catalog.ReadWriters(ctx, conn, table, outbox, privilege)
		if err != nil {
			return nil, err
		}

		for _, writer := range writers {
			isTrusted := writer.IsOwner || writer.IsForwarder || writer.CanWriteOutbox
			if !isTrusted {
				exposed[writer.Grantee] = append(exposed[writer.Grantee], privilege)
			}
		}
	}

	return exposed, nil
}
