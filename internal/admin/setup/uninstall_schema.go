package setup

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/stateschema"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// deleteDefinition drops the schema in the same transaction, because a repeated call would not find it.
func (u *uninstaller) deleteDefinition(ctx context.Context) error {
	var reason string

	err := pgx.BeginFunc(ctx, u.conn, func(tx pgx.Tx) (err error) {
		if u.DryRun {
			reason, err = u.reasonToKeepSchema(ctx)

			return err
		}

		// No other outbox can be defined until the schema is gone. The wait is limited, because the forwarders
		// of other outboxes queue behind it.
		lock := "SET LOCAL lock_timeout = '3s'; LOCK TABLE " + u.outbox.DefinitionTable().Sanitize()
		if _, err := tx.Exec(ctx, lock); err != nil {
			return fmt.Errorf("lock definitions: %w", err)
		}

		if err := definition.Delete(ctx, u.conn, u.outbox); err != nil {
			return err
		}

		if reason, err = u.reasonToKeepSchema(ctx); err != nil || reason != "" {
			return err
		}

		err = pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error { return u.dropSchema(ctx, savepoint) })
		if pg.SQLState(err) == pgerrcode.DependentObjectsStillExist {
			reason = "other objects depend on its tables"

			return nil
		}

		return err
	})
	if err != nil {
		return err
	}

	u.report(PartDefinition, u.outbox.Slot, ResultDropped)

	if reason != "" {
		u.keep(PartSchema, u.outbox.StateSchema, reason, "")
	} else {
		u.report(PartSchema, u.outbox.StateSchema, ResultDropped)
	}

	return nil
}

// reasonToKeepSchema returns "" if there is none.
func (u *uninstaller) reasonToKeepSchema(ctx context.Context) (reason string, err error) {
	// Another outbox may have been defined since the inspection.
	defined, err := definition.List(ctx, u.conn, u.outbox.StateSchema)
	if err != nil {
		return "", err
	}

	for _, other := range defined {
		if other.Slot != u.outbox.Slot {
			return "outbox " + other.Slot + " uses it", nil
		}
	}

	isDisposable, err := catalog.IsStateSchemaDisposable(ctx, u.conn, u.outbox)
	if err != nil || isDisposable {
		return "", err
	}

	return "setup did not create it, or it contains other objects", nil
}

func (u *uninstaller) dropSchema(ctx context.Context, tx pgx.Tx) error {
	tables := stateschema.Outbox(u.outbox.StateSchema).Tables()
	for i, name := range tables {
		tables[i] = u.outbox.StateTable(name).Sanitize()
	}

	const dropSQL = `DROP TABLE IF EXISTS %s; DROP FUNCTION IF EXISTS %[2]s.outbox_advance_sequence(); DROP SCHEMA %[2]s`

	script := fmt.Sprintf(dropSQL, strings.Join(tables, ", "), pg.QuoteIdentifier(u.outbox.StateSchema))
	if _, err := tx.Exec(ctx, script); err != nil {
		return fmt.Errorf("drop schema %s: %w", u.outbox.StateSchema, err)
	}

	return nil
}
