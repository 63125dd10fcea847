package setup

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// migrationLock is the advisory lock that serializes migrations. It is "outbox" in ASCII.
const migrationLock int64 = 0x6f7574626f78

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

		schema, err := catalog.ReadSchema(ctx, conn, set)
		if err != nil {
			return err
		}

		obstacles := check.Schema(schema, check.LevelWarn).NotFixedBySetup()
		if err := obstacles.Fault(); err != nil {
			return err
		}

		_, err = conn.PgConn().Exec(ctx, pendingSQL(schema)).ReadAll()

		return err
	})
	if err != nil {
		return fmt.Errorf("apply migrations: %w", err)
	}

	return nil
}

// pendingSQL returns the script that applies the pending migrations. It is empty if there are none.
func pendingSQL(schema catalog.Schema) string {
	pending := schema.Set
	pending.Migrations = nil

	for _, state := range schema.Pending() {
		migration := state.Migration

		// An existing outbox is only recorded, which preserves the user's changes.
		if migration.Optional && !state.IsMissingTableOrFunction() {
			migration.SQL = ""
		}

		pending.Migrations = append(pending.Migrations, migration)
	}

	switch {
	case len(pending.Migrations) == 0:
		return ""
	case schema.Exists:
		return pending.Script()
	default:
		return fmt.Sprintf("CREATE SCHEMA %s;\n%s", pg.QuoteIdentifier(pending.Schema), pending.Script())
	}
}

func planTables(conn *pgx.Conn, inst *catalog.Installation) *Action {
	name := inst.Outbox.Table.String()

	sql := pendingSQL(inst.Schema)
	if sql == "" {
		return existing(PartTables, name)
	}

	return &Action{
		Part:   PartTables,
		Name:   name,
		Result: ResultMissing,
		SQL:    sql,
		create: func(ctx context.Context) error { return Migrate(ctx, conn, inst.Schema.Set) },
	}
}
