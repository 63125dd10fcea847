package setup

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Migrate applies the pending migrations in one transaction. Concurrent calls wait for each other.
func Migrate(ctx context.Context, conn *pg.Conn, set migrations.Set) error {
	err := migrations.Apply(ctx, conn, func(ctx context.Context, _ pgx.Tx) (string, error) {
		schema, err := catalog.ReadSchema(ctx, conn, set)
		if err != nil {
			return "", err
		}

		return pendingSQL(schema), nil
	})

	// The migration has left an existing table alone, and has then failed to index it.
	if pg.SQLState(err) == pgerrcode.UndefinedColumn {
		message := fmt.Sprintf("schema %s contains a table that has the name of an outbox-cdc table, but different columns", set.StateSchema)

		return fault.NewOperator(fault.CodeSchemaConflict, message, "rename that table, or use another schema", err)
	}
	if pg.SQLState(err) == pgerrcode.DuplicateFunction {
		return fault.NewOperator(fault.CodeSchemaConflict, "", "repeat the command with another --table", err)
	}
	if err != nil {
		return explainDenial(fmt.Errorf("apply migrations: %w", err))
	}

	return nil
}

// pendingSQL returns the script that applies the pending migrations. It is empty if there are none.
func pendingSQL(schema catalog.Schema) string {
	return schema.Set.PendingScript(schema.Pending(), schema.Exists)
}

// planTables returns one action for the outbox table and the forwarder's tables, or one for each if
// only the former exists.
func planTables(inst *catalog.Installation) []*Action {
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
	}
	if inst.Table == nil {
		return []*Action{migrate}
	}

	migrate.Name = describePending(inst.Schema)

	return []*Action{existing(PartOutboxTable, name), migrate}
}

// describePending lists the tables that the pending migrations create, or else the version they reach.
func describePending(schema catalog.Schema) string {
	if len(schema.MissingTables) == 0 {
		return fmt.Sprintf("of schema version %d", schema.Set.Latest())
	}

	var names []string
	for _, name := range schema.MissingTables {
		names = append(names, decode.TableName{Schema: schema.Set.StateSchema, Name: name}.String())
	}

	return strings.Join(names, ", ")
}
