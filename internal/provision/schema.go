package provision

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

const (
	codeSchemaOutdated   = "schema-outdated"
	codeSchemaIncomplete = "schema-incomplete"
)

const schemaAccessSQL = `
SELECT current_user::text,
       n.oid IS NOT NULL,
       EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = $2),
       history.oid IS NOT NULL,
       coalesce(has_schema_privilege(n.oid, 'USAGE'), true),
       coalesce(has_table_privilege(history.oid, 'SELECT'), true)
FROM (SELECT) AS one_row
LEFT JOIN pg_namespace n ON n.nspname = $1
LEFT JOIN pg_class history ON history.relnamespace = n.oid AND history.relname = $3`

const appliedVersionsSQL = `
SELECT coalesce(max(version), 0), array_agg(version)
FROM %s
WHERE table_name = $1`

// missingObjectsSQL reads only the catalog, so a locked table cannot block it. The columns of a
// missing table are not reported.
const missingObjectsSQL = `
SELECT jsonb_agg(object)
FROM jsonb_array_elements($2::jsonb) AS object
LEFT JOIN pg_namespace n ON n.nspname = $1
LEFT JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = (object->>'name')::name
WHERE CASE object->>'kind'
  WHEN 'table' THEN c.oid IS NULL
  WHEN 'column' THEN c.oid IS NOT NULL
    AND (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid AND attname = (object->>'column')::name) = 0
  WHEN 'function' THEN
    (SELECT count(*) FROM pg_proc WHERE pronamespace = n.oid AND proname = (object->>'name')::name) = 0
END`

// Schema is the state of a migration set in a database.
type Schema struct {
	// Version is the highest recorded migration, or 0 if none is recorded.
	Version int
	// Migrations is empty if the version is unreadable or newer than this release.
	Migrations []MigrationState

	set         migrations.Set
	role        string
	exists      bool
	tableExists bool
	// missingGrant is the privilege that the role needs to read the version, if any.
	missingGrant string
}

// MigrationState is a migration and how much of it the database has.
type MigrationState struct {
	migrations.Migration
	Applied bool
	Missing []migrations.Object
}

func (m MigrationState) lacksTableOrFunction() bool {
	return slices.ContainsFunc(m.Missing, func(o migrations.Object) bool { return o.Kind != migrations.Column })
}

// ReadSchema reads the recorded version and compares the catalog with what the migrations create.
func ReadSchema(ctx context.Context, conn *pgx.Conn, set migrations.Set) (Schema, error) {
	s := Schema{set: set}

	recorded, err := s.readHistory(ctx, conn)
	if err != nil {
		return s, fmt.Errorf("read schema version: %w", err)
	}

	if s.missingGrant != "" || s.Version > set.Latest() {
		return s, nil
	}

	for _, m := range set.Migrations {
		objects, err := json.Marshal(m.Objects)
		if err != nil {
			return s, fmt.Errorf("encode objects of migration %s: %w", m.Name, err)
		}

		state := MigrationState{Migration: m, Applied: m.Version <= s.Version}
		if err := conn.QueryRow(ctx, missingObjectsSQL, set.Schema, string(objects)).Scan(&state.Missing); err != nil {
			return s, fmt.Errorf("check migration %s: %w", m.Name, err)
		}

		// An outbox table belongs to the user unless we recorded it or it is exactly what we create.
		ours := slices.Contains(recorded, m.Version) || len(state.Missing) == 0
		userTable := s.tableExists && !ours
		if m.Optional && userTable {
			continue
		}

		s.Migrations = append(s.Migrations, state)
	}

	return s, nil
}

// readHistory fills in everything but Migrations, and returns the recorded versions.
func (s *Schema) readHistory(ctx context.Context, conn *pgx.Conn) (recorded []int, err error) {
	var hasHistory, canUse, canSelect bool

	row := conn.QueryRow(ctx, schemaAccessSQL, s.set.Schema, s.set.Table, s.set.History)
	if err := row.Scan(&s.role, &s.exists, &s.tableExists, &hasHistory, &canUse, &canSelect); err != nil {
		return nil, err
	}

	history := s.qualify(s.set.History)

	switch {
	case !canUse:
		s.missingGrant = "USAGE ON SCHEMA " + quoted(s.set.Schema)
	case !canSelect:
		s.missingGrant = "SELECT ON " + history
	case hasHistory:
		err = conn.QueryRow(ctx, fmt.Sprintf(appliedVersionsSQL, history), s.set.Table).Scan(&s.Version, &recorded)
	}

	return recorded, err
}

// Check reports how the schema differs from what this release needs. Objects missing from an
// optional migration affect only producers, so the caller chooses their level.
func (s Schema) Check(optional Level) Findings {
	var fs Findings
	table := s.qualify(s.set.Table)

	switch latest := s.set.Latest(); {
	case s.missingGrant != "":
		fs.fail("schema-privileges", "GRANT "+s.missingGrant+" TO "+quoted(s.role), "role %s cannot read the schema version", s.role)
	case !s.tableExists && !s.createsTable():
		fs.fail("schema-user-table", "outbox-cdc setup --table NAME", "--columns describes an existing table, but %s does not exist", table)
	case s.Version > latest:
		fs.warn("schema-newer", "", "the schema of %s has version %d, newer than this release's %d: upgrade outbox-cdc", table, s.Version, latest)
	case s.Version < latest:
		fs.fail(codeSchemaOutdated, s.migrateCommand(), "the schema of %s is too old: version %d, need %d", table, s.Version, latest)
	}

	for _, m := range s.Migrations {
		level := LevelFail
		if m.Optional {
			level = optional
		}

		for _, object := range m.Missing {
			name := s.qualify(object.Name)

			switch {
			case object.Kind == migrations.Column && m.Applied:
				fs.add(level, "schema-column", addColumnSQL(name, object), "table %s has no column %s", name, object.Column)
			case object.Kind == migrations.Column:
				// The table may belong to another program, so we do not suggest altering it.
				fs.add(level, "schema-conflict", s.migrateCommand()+" --table OTHER_SCHEMA."+quoted(s.set.Table),
					"table %s already exists without column %s (%s): add it, or use another schema", name, object.Column, object.Definition)
			case m.Applied:
				fs.add(level, codeSchemaIncomplete, s.migrateCommand(), "%s %s does not exist", object.Kind, name)
			}
		}
	}

	return fs
}

func fixedByMigrating(f Finding) bool {
	return f.Code == codeSchemaOutdated || f.Code == codeSchemaIncomplete
}

func (s Schema) createsTable() bool {
	return slices.Contains(s.set.Migrations[0].Objects, migrations.Object{Kind: migrations.Table, Name: s.set.Table})
}

func (s Schema) migrateCommand() string {
	if s.set.History == migrations.InboxHistory {
		return "outbox-cdc migrate up --inbox"
	}

	return "outbox-cdc migrate up"
}

func (s Schema) qualify(name string) string {
	return decode.TableName{Schema: s.set.Schema, Name: name}.String()
}

// addColumnSQL returns the statement that restores a dropped column.
func addColumnSQL(table string, column migrations.Object) string {
	sql := fmt.Sprintf("ALTER TABLE %s ADD COLUMN %s %s", table, quoted(column.Column), column.Definition)

	// Existing rows need a value if the column is required and has no default.
	switch columnType, required := strings.CutSuffix(column.Definition, " NOT NULL"); {
	case !required:
		return sql
	case columnType == "text":
		return sql + " DEFAULT ''"
	case columnType == "json":
		return sql + " DEFAULT '{}'"
	default:
		return sql + " DEFAULT 0"
	}
}
