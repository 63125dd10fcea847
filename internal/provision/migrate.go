package provision

import (
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/config"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// migrationLock is the advisory lock that serializes migrations. It is "outbox" in ASCII.
const migrationLock int64 = 0x6f7574626f78

// Migrations returns the migrations of the outbox. A column mapping describes a user's table, so
// the standard table is left out.
func Migrations(n config.Outbox) migrations.Set {
	set := migrations.Outbox(n.Table.Schema, n.Table.Name, n.MappedColumns()...)
	if !n.Columns.IsZero() {
		set.Migrations = slices.DeleteFunc(set.Migrations, func(m migrations.Migration) bool { return m.Optional })
	}

	return set
}

// Migrate applies the pending migrations in one transaction. Concurrent calls wait for each other.
func Migrate(ctx context.Context, conn *pgx.Conn, set migrations.Set) error {
	// A stricter isolation level would hide what the previous holder of the lock has committed.
	err := pgx.BeginTxFunc(ctx, conn, pgx.TxOptions{IsoLevel: pgx.ReadCommitted}, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "SELECT pg_advisory_xact_lock($1::bigint)", migrationLock); err != nil {
			return err
		}

		// Waiting for a table lock would block all other users of that table.
		if _, err := tx.Exec(ctx, "SET LOCAL lock_timeout = '3s'"); err != nil {
			return err
		}

		schema, err := ReadSchema(ctx, conn, set)
		if err != nil {
			return err
		}

		obstacles := schema.Check(LevelWarn).filter(func(f Finding) bool { return !fixedByMigrating(f) })
		if err := obstacles.Fault(); err != nil {
			return err
		}

		_, err = conn.PgConn().Exec(ctx, schema.PendingSQL()).ReadAll()

		return err
	})
	if err != nil {
		return fmt.Errorf("apply migrations: %w", err)
	}

	return nil
}

// PendingSQL returns the SQL that upgrades the schema and recreates dropped tables and functions.
// It is empty if there is nothing to do.
func (s Schema) PendingSQL() string {
	first := slices.IndexFunc(s.Migrations, func(m MigrationState) bool { return !m.Applied || m.lacksTableOrFunction() })
	if first < 0 {
		return ""
	}

	// Later migrations may alter what an earlier one recreates, so they are reapplied too.
	pending := s.set
	pending.Migrations = nil

	for _, m := range s.Migrations[first:] {
		if m.Optional && !m.lacksTableOrFunction() {
			m.SQL = "" // An existing outbox is only recorded, which preserves the user's changes.
		}

		pending.Migrations = append(pending.Migrations, m.Migration)
	}

	if !s.exists {
		return "CREATE SCHEMA " + quoted(s.set.Schema) + ";\n" + pending.Script()
	}

	return pending.Script()
}
