package preflight

import (
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Schema reports how a schema differs from what this release needs. Objects missing from an
// optional migration affect only producers, so the caller chooses their level. migrate is the command
// that applies the migrations.
func Schema(schema catalog.Schema, migrate string, optional Level) Findings {
	var fs Findings
	fs.checkSchemaVersion(schema, migrate)

	for _, migration := range schema.Migrations {
		level := LevelFail
		if migration.Optional {
			level = optional
		}

		fs.checkMigration(migration, migrate, level)
	}

	return fs
}

func (fs *Findings) checkSchemaVersion(schema catalog.Schema, migrate string) {
	table := schema.Table()
	latest := schema.Set.Latest()

	switch {
	case schema.MissingPrivilege != "":
		fix := AsOwner("GRANT %s TO %s", schema.MissingPrivilege, pg.ReadableIdentifier(schema.Role))
		fs.Fail(fault.CodeSchemaPrivileges, fix, "role %s cannot read the schema version", schema.Role)

	case !schema.TableExists && !createsTable(schema.Set):
		fs.Fail(fault.CodeSchemaUserTable, "create the table, or name another with --table",
			"--columns describes an existing table, but %s does not exist", table)

	case schema.Version > latest:
		fs.Warn(fault.CodeSchemaNewer, "upgrade outbox-cdc",
			"the schema of %s has version %d, newer than this release's %d",
			table, schema.Version, latest)

	case schema.Version == 0:
		fs.Missing(fault.CodeSchemaOutdated, migrate, "the migrations have not been applied for %s", table)

	case schema.Version < latest:
		fs.Missing(fault.CodeSchemaOutdated, migrate,
			"the schema of %s is too old: version %d, need %d", table, schema.Version, latest)
	}
}

func (fs *Findings) checkMigration(migration catalog.MigrationState, migrate string, level Level) {
	for _, object := range migration.Missing {
		name := decode.TableName{Schema: object.Schema, Name: object.Name}

		switch {
		case object.Kind == migrations.Column && migration.Applied:
			fs.Add(level, fault.CodeSchemaColumn, AsOwner("%s", addColumnSQL(name, object)),
				"table %s has no column %s", name, object.Column)

		case object.Kind == migrations.Column:
			// The table may belong to another program, so we do not suggest altering it.
			fix := "rename that table, or use another schema"
			fs.Add(level, fault.CodeSchemaConflict, fix,
				"table %s already exists without column %s (%s)",
				name, object.Column, object.Definition)

		case migration.Applied:
			fs.Missing(fault.CodeSchemaIncomplete, migrate, "%s %s does not exist", object.Kind, name)
		}
	}
}

// createsTable reports whether the set creates its outbox or inbox table, rather than using a user's.
func createsTable(set migrations.Set) bool {
	return slices.Contains(set.Migrations[0].Objects, migrations.Object{Kind: migrations.Table, Schema: set.Schema, Name: set.Table})
}

// addColumnSQL returns the statement that restores a dropped column.
func addColumnSQL(table decode.TableName, column migrations.Object) string {
	sql := fmt.Sprintf("ALTER TABLE %s ADD COLUMN %s %s",
		catalog.SQLName(table), pg.ReadableIdentifier(column.Column), column.Definition)

	// Existing rows need a value if the column is required and has no default.
	columnType, needsDefault := strings.CutSuffix(column.Definition, " NOT NULL")
	if !needsDefault {
		return sql
	}

	switch columnType {
	case "text":
		return sql + " DEFAULT ''"
	case "json":
		return sql + " DEFAULT '{}'"
	default:
		return sql + " DEFAULT 0"
	}
}
