package cli

import (
	"context"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"github.com/outbox-cdc/outbox-cdc/internal/app"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

const migrateSQLDescription = `The SQL is idempotent and records the schema version. It contains no BEGIN or COMMIT.

This command does not read the settings that setup has stored, so --slot has no effect. Name the table
with --table, and the state schema with --state-schema. If you give --columns, the SQL does not create
the outbox table.`

type migrateCommand struct {
	inbox bool
}

func newMigrateCommand() command {
	c := &migrateCommand{}
	flags := []urfave.Flag{boolFlag(&c.inbox, "inbox", "use the migrations for a consumer's inbox tables")}

	return command{
		name:    "migrate",
		summary: "apply, list or print the schema migrations",
		description: "The outbox table and the inbox tables are created in the schema of --table. All other tables are created\n" +
			"in --state-schema. The setup command also applies the migrations.",
		subcommands: []command{
			{
				name:        "up",
				summary:     "apply the pending migrations",
				flags:       flags,
				acceptsJSON: true,
				run:         c.up,

				examples: []example{
					{"Update the schema after an upgrade", "migrate up"},
					{"Create the inbox tables of a consumer", "migrate up --inbox"},
				},
			},
			{
				name:        "status",
				summary:     "list the migrations",
				description: "Exits with 3 if the schema is outdated, or if a table has been dropped.",
				flags:       flags,
				acceptsJSON: true,
				run:         c.status,

				examples: []example{
					{"See whether a migration is pending", "migrate status"},
				},
			},
			{
				name:        "sql",
				summary:     "print the SQL of all migrations without connecting",
				description: migrateSQLDescription,
				flags:       flags,
				run:         c.sql,

				examples: []example{
					{"Write a file for your own migration tool", "migrate sql > outbox.sql"},
				},
			},
		},
	}
}

func (c *migrateCommand) up(ctx context.Context, inv *invocation) error {
	return migrate(ctx, inv, app.MigrateOptions{Inbox: c.inbox, Apply: true})
}

func (c *migrateCommand) status(ctx context.Context, inv *invocation) error {
	return migrate(ctx, inv, app.MigrateOptions{Inbox: c.inbox})
}

func (c *migrateCommand) sql(_ context.Context, inv *invocation) error {
	return inv.out.printRaw(inv.app.MigrationScript(c.inbox))
}

// migrate prints the state of each migration, and returns an error unless all have been applied.
func migrate(ctx context.Context, inv *invocation, options app.MigrateOptions) error {
	schema, err := inv.app.Migrate(ctx, options)
	if err != nil {
		return err
	}

	states := &fieldList{labelWidth: 16}
	list := []map[string]any{}

	for _, m := range schema.Set.Migrations {
		states.add(m.Name, formatMigrationState(schema, m, options))
		list = append(list, map[string]any{"version": m.Version, "name": m.Name, "applied": schema.IsApplied(m)})
	}

	findings := schema.Findings
	document := map[string]any{"version": schema.Version, "migrations": list, "findings": findings}

	if err := inv.out.printResult(document, states.String()+formatFindings(findings)); err != nil {
		return err
	}

	return findings.Fault()
}

func formatMigrationState(schema app.SchemaState, m migrations.Migration, options app.MigrateOptions) string {
	switch {
	case schema.MissingPrivilege != "":
		return "unknown"
	case !schema.IsApplied(m):
		return "pending"
	case options.Apply && !slices.Contains(schema.JustApplied, m):
		return "already applied"
	default:
		return "applied"
	}
}
