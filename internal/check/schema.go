package check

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

const hintMigrate = "outbox-cdc migrate up"

// Schema reports how a schema differs from what this release needs. Objects missing from an
// optional migration affect only producers, so the caller chooses their level.
func Schema(schema catalog.Schema, optional Level) Findings {
	var fs Findings
	fs.checkSchemaVersion(schema)

	for _, migration := range schema.Migrations {
		level := LevelFail
		if migration.Optional {
			level = optional
		}

		fs.checkMigration(schema, migration, level)
	}

	return fs
}

func (fs *Findings) checkSchemaVersion(schema catalog.Schema) {
	table := schema.Qualify(schema.Set.Table)
	latest := schema.Set.Latest()

	switch {
	case schema.MissingPrivilege != "":
		fix := fmt.Sprintf("GRANT %s TO %s", schema.MissingPrivilege, pg.ReadableIdentifier(schema.Role))
		fs.fail(fault.CodeSchemaPrivileges, fix, "role %s cannot read the schema version", schema.Role)

	case !schema.TableExists && !createsTable(schema.Set):
		fs.fail(fault.CodeSchemaUserTable, "outbox-cdc setup --table NAME",
			"--columns describes an existing table, but %s does not exist", table)

	case schema.Version > latest:
		fs.warn(fault.CodeSchemaNewer, "upgrade outbox-cdc",
			"the schema of %s has version %d, newer than this release's %d",
			table, schema.Version, latest)

	case schema.Version < latest:
		fs.fail(fault.CodeSchemaOutdated, migrateCommand(schema.Set),
			"the schema of %s is too old: version %d, need %d", table, schema.Version, latest)
	}
}

func (fs *Findings) checkMigration(schema catalog.Schema, migration catalog.MigrationState, level Level) {
	for _, object := range migration.Missing {
		name := schema.Qualify(object.Name)

		switch {
		case object.Kind == migrations.Column && migration.Applied:
			fs.add(level, fault.CodeSchemaColumn, addColumnSQL(name, object),
				"table %s has no column %s", name, object.Column)

		case object.Kind == migrations.Column:
			// The table may belong to another program, so we do not suggest altering it.
			fix := fmt.Sprintf("%s --table OTHER_SCHEMA.%s",
				migrateCommand(schema.Set), decode.TableName{Name: schema.Set.Table})
			fs.add(level, fault.CodeSchemaConflict, fix,
				"table %s already exists without column %s (%s): add it, or use another schema",
				name, object.Column, object.Definition)

		case migration.Applied:
			fs.add(level, fault.CodeSchemaIncomplete, migrateCommand(schema.Set), "%s %s does not exist", object.Kind, name)
		}
	}
}

// createsTable reports whether the set creates its outbox or inbox table, rather than using a user's.
func createsTable(set migrations.Set) bool {
	return slices.Contains(set.Migrations[0].Objects, migrations.Object{Kind: migrations.Table, Name: set.Table})
}

func migrateCommand(set migrations.Set) string {
	if set.History == migrations.InboxHistory {
		return hintMigrate + " --inbox"
	}

	return hintMigrate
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
