package setup

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Migrate applies the pending migrations in one transaction. Concurrent calls wait for each other.
func Migrate(ctx context.Context, conn *pg.Conn, set migrations.Set) error {
	err := pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "SELECT pg_advisory_xact_lock($1::bigint)", pg.MigrationLock); err != nil {
			return err
		}

		// Waiting for a table lock would block all other users of that table.
		if _, err := tx.Exec(ctx, "SET LOCAL lock_timeout = '3s'"); err != nil {
			return err
		}

		return applyPending(ctx, conn, set)
	})
	if err != nil {
		return explainDenial(fmt.Errorf("apply migrations: %w", err))
	}

	return nil
}

func applyPending(ctx context.Context, conn *pg.Conn, set migrations.Set) error {
	schema, err := catalog.ReadSchema(ctx, conn, set)
	if err != nil {
		return err
	}

	obstacles := preflight.Schema(schema, "", preflight.LevelWarn).For(preflight.Setup)
	if err := obstacles.Fault(); err != nil {
		return err
	}

	_, err = conn.PgConn().Exec(ctx, pendingSQL(schema)).ReadAll()

	return err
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

// planTables returns one action for the outbox table and the forwarder's tables, or one for each if
// only the former exists.
func planTables(conn *pg.Conn, inst *catalog.Installation) []*Action {
	name := inst.Outbox.Table.String()

	sql := pendingSQL(inst.Schema)
	if sql == "" {
		return []*Action{existing(PartTables, name)}
	}

	migrate := &Action{
		Part:   PartTables,
		Name:   name,
		Result: ResultMissing,
		SQL:    sql,
		create: func(ctx context.Context) error { return Migrate(ctx, conn, inst.Schema.Set) },
	}
	if inst.Table == nil {
		return []*Action{migrate}
	}

	migrate.Name = describePending(inst.Schema)

	return []*Action{existing(PartOutboxTable, name), migrate}
}

// describePending lists the tables that the pending migrations create, or else the version they reach.
func describePending(schema catalog.Schema) string {
	var names []string

	for _, migration := range schema.Pending() {
		for _, object := range migration.Missing {
			if object.Kind == migrations.Table {
				names = append(names, decode.TableName{Schema: object.Schema, Name: object.Name}.String())
			}
		}
	}

	if len(names) == 0 {
		return fmt.Sprintf("of schema version %d", schema.Set.Latest())
	}

	return strings.Join(names, ", ")
}
