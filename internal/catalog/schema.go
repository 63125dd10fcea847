package catalog

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Migrations returns the migrations of an outbox. A column mapping describes a user's table, so
// the standard table is then omitted.
func Migrations(outbox config.Outbox) migrations.Set {
	set := migrations.OutboxWithState(outbox.Table.Schema, outbox.Table.Name, outbox.StateSchema)
	if !outbox.Columns.IsZero() {
		set.Migrations = slices.DeleteFunc(set.Migrations, func(m migrations.Migration) bool { return m.Optional })
	}

	return set
}

// Schema is the state of a migration set in a database.
type Schema struct {
	Set migrations.Set

	// Exists and TableExists report whether Set.Schema and Set.Table exist.
	Exists      bool
	TableExists bool

	// Role is the current role. MissingPrivilege is what it needs in order to read the version, as
	// written in a GRANT statement, or empty.
	Role             string
	MissingPrivilege string

	// Version is the highest recorded migration, or 0 if none is recorded.
	Version int

	// Migrations is empty if the version is unreadable or newer than this release.
	Migrations []MigrationState
}

// Table returns the name of the outbox or inbox table.
func (s Schema) Table() decode.TableName {
	return decode.TableName{Schema: s.Set.Schema, Name: s.Set.Table}
}

// Pending returns the migrations that upgrade the schema and recreate dropped tables and functions.
func (s Schema) Pending() []MigrationState {
	for i, migration := range s.Migrations {
		if !migration.Applied || migration.IsMissingTableOrFunction() {
			// Later migrations may alter what this one recreates, so they are reapplied too.
			return s.Migrations[i:]
		}
	}

	return nil
}

// MigrationState is a migration and how much of it the database has.
type MigrationState struct {
	migrations.Migration
	Applied bool
	Missing []migrations.Object
}

// IsMissingTableOrFunction reports whether applying the migration would create a missing object.
// It never adds a column to an existing table.
func (m MigrationState) IsMissingTableOrFunction() bool {
	return slices.ContainsFunc(m.Missing, func(o migrations.Object) bool { return o.Kind != migrations.Column })
}

// ReadSchema reads the recorded version and compares the catalog with what the migrations create.
func ReadSchema(ctx context.Context, conn *pg.Conn, set migrations.Set) (Schema, error) {
	schema := Schema{Set: set}

	recorded, err := schema.readHistory(ctx, conn)
	if err != nil {
		return schema, fmt.Errorf("read schema version: %w", err)
	}

	if schema.MissingPrivilege != "" || schema.Version > set.Latest() {
		return schema, nil
	}

	for _, migration := range set.Migrations {
		missing, err := missingObjects(ctx, conn, migration.Objects)
		if err != nil {
			return schema, fmt.Errorf("check migration %s: %w", migration.Name, err)
		}

		// An outbox table belongs to the user unless we recorded it or it is exactly what we create.
		isOurs := slices.Contains(recorded, migration.Version) || len(missing) == 0
		isUserTable := schema.TableExists && !isOurs
		if migration.Optional && isUserTable {
			continue
		}

		schema.Migrations = append(schema.Migrations, MigrationState{
			Migration: migration,
			Applied:   migration.Version <= schema.Version,
			Missing:   missing,
		})
	}

	return schema, nil
}

const (
	// schemaAccessSQL takes the schema and name of the outbox or inbox table, and those of the history.
	schemaAccessSQL = `
		SELECT current_user::text,
		       n.oid IS NOT NULL AS schema_exists,
		       EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = $2) AS table_exists,
		       history.oid IS NOT NULL AS has_history,
		       coalesce(has_schema_privilege(state.oid, 'USAGE'), true) AS can_use,
		       coalesce(has_table_privilege(history.oid, 'SELECT'), true) AS can_select
		FROM (SELECT) AS one_row
		LEFT JOIN pg_namespace n ON n.nspname = $1
		LEFT JOIN pg_namespace state ON state.nspname = $3
		LEFT JOIN pg_class history ON history.relnamespace = state.oid AND history.relname = $4`

	appliedVersionsSQL = `
		SELECT coalesce(max(version), 0), array_agg(version)
		FROM %s
		WHERE table_name = $1`
)

// readHistory fills in everything but Migrations, and returns the recorded versions.
func (s *Schema) readHistory(ctx context.Context, conn *pg.Conn) (recorded []int, err error) {
	var hasHistory, canUse, canSelect bool

	row := conn.QueryRow(ctx, schemaAccessSQL, s.Set.Schema, s.Set.Table, s.Set.StateSchema, s.Set.History)
	if err := row.Scan(&s.Role, &s.Exists, &s.TableExists, &hasHistory, &canUse, &canSelect); err != nil {
		return nil, err
	}

	history := decode.TableName{Schema: s.Set.StateSchema, Name: s.Set.History}

	switch {
	case !canUse:
		s.MissingPrivilege = "USAGE ON SCHEMA " + pg.ReadableIdentifier(s.Set.StateSchema)
	case !canSelect:
		s.MissingPrivilege = "SELECT ON " + SQLName(history)
	case hasHistory:
		query := fmt.Sprintf(appliedVersionsSQL, history.Sanitize())
		err = conn.QueryRow(ctx, query, s.Set.HistoryKey).Scan(&s.Version, &recorded)
	}

	return recorded, err
}

// missingObjectsSQL reads only the catalog, so a locked table cannot block it. The columns of a
// missing table are not reported.
const missingObjectsSQL = `
	SELECT jsonb_agg(object)
	FROM jsonb_array_elements($1::jsonb) AS object
	LEFT JOIN pg_namespace n ON n.nspname = (object->>'schema')::name
	LEFT JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = (object->>'name')::name
	WHERE CASE object->>'kind'
		WHEN 'table' THEN c.oid IS NULL
		WHEN 'column' THEN c.oid IS NOT NULL
			AND (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid AND attname = (object->>'column')::name) = 0
		WHEN 'function' THEN
			(SELECT count(*) FROM pg_proc WHERE pronamespace = n.oid AND proname = (object->>'name')::name) = 0
	END`

func missingObjects(ctx context.Context, conn *pg.Conn, want []migrations.Object) ([]migrations.Object, error) {
	if len(want) == 0 {
		return nil, nil
	}

	encoded, err := json.Marshal(want)
	if err != nil {
		return nil, err
	}

	var missing []migrations.Object
	err = conn.QueryRow(ctx, missingObjectsSQL, string(encoded)).Scan(&missing)

	return missing, err
}
