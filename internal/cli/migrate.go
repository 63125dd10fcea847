package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/setup"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

func (o *options) migrateCommand() *urfave.Command {
	var inbox bool
	inboxFlag := boolean(&inbox, "inbox", "the tables of consumers, in a database that may have no outbox")
	return group("migrate", "up, status, sql: the tables", "The tables are in the schema of --table. setup does \"migrate up\" too.",
		o.command("up", "apply the pending migrations", "",
			func(ctx context.Context) error { return o.migrate(ctx, inbox, true) }, inboxFlag, o.jsonFlag()),
		o.command("status", "list the migrations", "Exits with 3 if the schema is too old or incomplete.",
			func(ctx context.Context) error { return o.migrate(ctx, inbox, false) }, inboxFlag, o.jsonFlag()),
		o.command("sql", "print the SQL of all migrations, without a connection",
			"The SQL is idempotent, records the schema version and has no transaction control.\nWith --columns it does not create the outbox table.",
			func(context.Context) error { return o.printMigrations(inbox) }, inboxFlag))
}

func (o *options) migrationSet(inbox bool) migrations.Set {
	if inbox {
		return migrations.Inbox(o.Table.Schema)
	}

	return catalog.Migrations(o.Outbox)
}

func (o *options) printMigrations(inbox bool) error {
	o.Table.Schema = cmp.Or(o.Table.Schema, "public")
	sql := o.migrationSet(inbox).Script()

	// CREATE SCHEMA requires a privilege on the database even if the schema exists.
	if o.Table.Schema != "public" {
		sql = "CREATE SCHEMA IF NOT EXISTS " + pg.QuoteIdentifier(o.Table.Schema) + ";\n" + sql
	}

	if inbox {
		sql += setup.ConsumerNotes(o.Table.Schema)
	}

	return printf(o.stdout, "%s", sql)
}

// migrate reports the state of the schema. If up is set, it first applies the pending migrations.
func (o *options) migrate(ctx context.Context, inbox, up bool) error {
	return o.withSQL(ctx, func(conn *pgx.Conn) error {
		set := o.migrationSet(inbox)
		if up {
			if err := setup.Migrate(ctx, conn, set); err != nil {
				return err
			}
		}

		schema, err := catalog.ReadSchema(ctx, conn, set)
		if err != nil {
			return err
		}

		return o.reportSchema(schema)
	})
}

func (o *options) reportSchema(schema catalog.Schema) error {
	var text strings.Builder
	list := make([]map[string]any, 0, len(schema.Migrations))

	for _, m := range schema.Migrations {
		state := "applied"
		if !m.Applied {
			state = "pending"
		} else if len(m.Missing) > 0 {
			state = "incomplete"
		}

		list = append(list, map[string]any{"version": m.Version, "name": m.Name, "applied": m.Applied})
		fmt.Fprintf(&text, "%-16s %s\n", m.Name, state)
	}

	findings := append(check.Findings{}, check.Schema(schema, check.LevelFail)...)
	for _, f := range findings {
		text.WriteString(f.String())
	}

	if err := o.print(map[string]any{"version": schema.Version, "migrations": list, "findings": findings}, "%s", &text); err != nil {
		return err
	}

	return findings.Fault()
}
