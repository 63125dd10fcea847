package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/setup"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

const migrateSQLDescription = `The SQL is idempotent, records the schema version and has no transaction control.
With --columns it does not create the outbox table.`

type migrateCommand struct {
	inbox bool
}

func newMigrateCommand() command {
	c := &migrateCommand{}
	flags := []urfave.Flag{boolFlag(&c.inbox, "inbox", "use the migrations for a consumer's inbox tables")}

	return command{
		name:        "migrate",
		summary:     "apply, list or print the schema migrations",
		description: "The tables are created in the schema of --table. The setup command also applies the migrations.",
		subcommands: []command{
			{
				name:        "up",
				summary:     "apply the pending migrations",
				flags:       flags,
				acceptsJSON: true,
				run:         c.up,
			},
			{
				name:        "status",
				summary:     "list the migrations",
				description: "Exits with 3 if the schema is outdated or incomplete.",
				flags:       flags,
				acceptsJSON: true,
				run:         c.status,
			},
			{
				name:        "sql",
				summary:     "print the SQL of all migrations without connecting",
				description: migrateSQLDescription,
				flags:       flags,
				run:         c.sql,
			},
		},
	}
}

func (c *migrateCommand) migrationSet(outbox config.Outbox) migrations.Set {
	if c.inbox {
		return migrations.Inbox(outbox.Table.Schema)
	}

	return catalog.Migrations(outbox)
}

func (c *migrateCommand) up(ctx context.Context, inv *invocation) error {
	conns, err := inv.target.ConnectPostgres(ctx)
	if err != nil {
		return err
	}
	defer conns.Close()

	set := c.migrationSet(inv.target.Outbox)

	if err := setup.Migrate(ctx, conns.Postgres, set); err != nil {
		return err
	}

	return printSchema(ctx, inv.out, conns.Postgres, set)
}

func (c *migrateCommand) status(ctx context.Context, inv *invocation) error {
	conns, err := inv.target.ConnectPostgres(ctx)
	if err != nil {
		return err
	}
	defer conns.Close()

	return printSchema(ctx, inv.out, conns.Postgres, c.migrationSet(inv.target.Outbox))
}

func (c *migrateCommand) sql(_ context.Context, inv *invocation) error {
	outbox := inv.target.Outbox
	outbox.Table.Schema = cmp.Or(outbox.Table.Schema, "public")

	var script strings.Builder

	// CREATE SCHEMA requires a privilege on the database even if the schema exists.
	if outbox.Table.Schema != "public" {
		fmt.Fprintf(&script, "CREATE SCHEMA IF NOT EXISTS %s;\n", pg.QuoteIdentifier(outbox.Table.Schema))
	}

	script.WriteString(c.migrationSet(outbox).Script())

	if c.inbox {
		script.WriteString(setup.ConsumerNotes(outbox.Table.Schema))
	}

	return inv.out.printRaw(script.String())
}

// printSchema prints the state of each migration, and returns an error unless all are complete.
func printSchema(ctx context.Context, out *console, conn *pg.Conn, set migrations.Set) error {
	schema, err := catalog.ReadSchema(ctx, conn, set)
	if err != nil {
		return err
	}

	states := &fieldList{labelWidth: 16}
	list := []map[string]any{}

	for _, m := range schema.Migrations {
		states.add(m.Name, formatMigrationState(m))
		list = append(list, map[string]any{"version": m.Version, "name": m.Name, "applied": m.Applied})
	}

	// An empty list must be encoded as [], not as null.
	findings := append(check.Findings{}, check.Schema(schema, check.LevelFail)...)
	document := map[string]any{"version": schema.Version, "migrations": list, "findings": findings}

	if err := out.printResult(document, states.String()+formatFindings(findings)); err != nil {
		return err
	}

	return findings.Fault()
}

func formatMigrationState(m catalog.MigrationState) string {
	switch {
	case !m.Applied:
		return "pending"
	case len(m.Missing) > 0:
		return "incomplete"
	default:
		return "applied"
	}
}
