package migrations

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// lockMigrationsSQL makes concurrent migrations wait for each other. A stricter isolation level would
// hide what the previous holder of the lock has committed. The lock timeout keeps a migration that
// waits for a table from blocking its other users.
const lockMigrationsSQL = `
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SELECT pg_advisory_xact_lock(%d);
SET LOCAL lock_timeout = '3s'`

// DB begins transactions. A pgx connection and a pgx pool both implement it.
type DB interface {
	Begin(ctx context.Context) (pgx.Tx, error)
}

// Apply waits for concurrent migrations, and then runs the script that readPending returns, all in
// one transaction. The script is usually the result of [Set.PendingScript], and may be empty. Apply fails if
// a migration has to wait for more than 3 seconds to lock a table.
func Apply(ctx context.Context, db DB, readPending func(context.Context, pgx.Tx) (string, error)) error {
	return pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, fmt.Sprintf(lockMigrationsSQL, pg.MigrationLock)); err != nil {
			return err
		}

		script, err := readPending(ctx, tx)
		if err != nil || script == "" {
			return err
		}

		_, err = tx.Exec(ctx, script)

		return err
	})
}

// PendingScript is like [Set.Script], but only for the pending migrations, and creates Schema unless
// it exists. It is empty if none are pending.
func (s Set) PendingScript(pending []Migration, schemaExists bool) string {
	s.Migrations = pending

	switch {
	case len(pending) == 0:
		return ""
	case schemaExists:
		return s.Script()
	default:
		// IF NOT EXISTS would require the CREATE privilege on the database even if the schema exists.
		return fmt.Sprintf("CREATE SCHEMA %s;\n%s", pg.QuoteIdentifier(s.Schema), s.Script())
	}
}
