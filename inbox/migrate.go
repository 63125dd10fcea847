package inbox

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/stateschema"
)

// Migrate creates or upgrades the inbox tables in the schema public, in one transaction. Every
// replica of a service may call it at startup: concurrent calls wait for each other, and for
// "outbox-cdc migrate up --inbox". If the tables are up to date, it needs no privilege to create any.
func Migrate(ctx context.Context, db DB) error {
	return Table{}.Migrate(ctx, db)
}

// Migrate is like the function [Migrate], but for t. It creates the schema if necessary.
func (t Table) Migrate(ctx context.Context, db DB) error {
	if err := pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error { return t.migrate(ctx, tx) }); err != nil {
		return fmt.Errorf("migrate inbox in schema %s: %w", t.schema(), err)
	}

	return nil
}

// lockMigrationsSQL makes concurrent migrations wait for each other. A stricter isolation level would
// hide what the previous holder of the lock has committed. The lock timeout keeps a migration that
// waits for a table from blocking its other users.
const lockMigrationsSQL = `
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SELECT pg_advisory_xact_lock(%d);
SET LOCAL lock_timeout = '3s'`

const findHistorySQL = `
SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1),
       EXISTS (SELECT FROM pg_tables WHERE schemaname = $1 AND tablename = 'inbox_migration')`

func (t Table) migrate(ctx context.Context, tx pgx.Tx) error {
	if _, err := tx.Exec(ctx, fmt.Sprintf(lockMigrationsSQL, pg.MigrationLock)); err != nil {
		return err
	}

	var hasSchema, hasHistory bool
	if err := tx.QueryRow(ctx, findHistorySQL, unprepared, t.schema()).Scan(&hasSchema, &hasHistory); err != nil {
		return err
	}

	var version int
	if hasHistory {
		if err := tx.QueryRow(ctx, t.qualify(schemaVersionSQL), unprepared).Scan(&version); err != nil {
			return err
		}
	}

	pending := stateschema.InboxMigrations(t.schema())
	pending.Migrations = slices.DeleteFunc(pending.Migrations, func(m stateschema.Migration) bool {
		return m.Version <= version
	})
	if len(pending.Migrations) == 0 {
		return nil
	}

	// IF NOT EXISTS would require the CREATE privilege on the database even if the schema exists.
	script := pending.Script()
	if !hasSchema {
		script = t.qualify("CREATE SCHEMA {schema};\n") + script
	}

	_, err := tx.Exec(ctx, script)

	return err
}
