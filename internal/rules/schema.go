package rules

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// Schema reports how the tables that outbox-cdc keeps in the database differ from what this release
// needs. migrate is the command that applies the migrations, for use in fixes. Migrating resolves only
// findings with the code [fault.CodeSchemaOutdated].
func Schema(schema catalog.Schema, migrate string) Findings {
	var fs Findings

	set := schema.Set
	latest := set.Latest()

	// The first migration of an inbox, or the standard one of an outbox, creates the table.
	createsTable := set.Migrations[0].Version == 1
	isUserTableMissing := !schema.TableExists && !createsTable && !schema.IsTableDropped

	switch {
	case schema.MissingPrivilege != "":
		fix := AsOwner("GRANT %s TO %s", schema.MissingPrivilege, pg.ReadableIdentifier(schema.Role))
		fs.Deny(Everything, fault.CodeSchemaPrivileges, fix, "role %s cannot read the schema version", schema.Role)

	case isUserTableMissing:
		fs.Fail(fault.CodeSchemaUserTable, "create the table, or name another with --table",
			"--columns describes an existing table, but %s does not exist", schema.Table())

	case schema.Version == latest && len(schema.MissingTables) > 0:
		fix := fmt.Sprintf("restore it from a backup; to recreate it empty instead, delete the rows of %s and run %s",
			pg.ReadableIdentifier(set.StateSchema, set.History), migrate)

		fs.Fail(fault.CodeSchemaDamaged, fix, "table %s.%s has been dropped", set.StateSchema, schema.MissingTables[0])

	case schema.Version > 0 && schema.Version < latest:
		fs.Missing(fault.CodeSchemaOutdated, migrate,
			"the tables in schema %s are too old: version %d, need %d", set.StateSchema, schema.Version, latest)

	case len(schema.Pending()) > 0:
		fs.Missing(fault.CodeSchemaOutdated, migrate, "the migrations have not been applied for %s", schema.Table())

	case schema.Version > latest:
		fs.Warn(fault.CodeSchemaNewer, "upgrade outbox-cdc",
			"the tables in schema %s have version %d, newer than this release's %d", set.StateSchema, schema.Version, latest)
	}

	return append(fs, DefaultGrants(schema.DefaultGrants)...)
}
