package setup

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// Script returns the plan as SQL that psql can run. What SQL cannot do, such as creating the
// stream, is described in comments. The script is empty if the options do not fit the table.
func (p *Plan) Script() string {
	if len(p.Actions) == 0 {
		return ""
	}

	var script strings.Builder
	fmt.Fprintf(&script, "-- outbox-cdc setup: database %s, PostgreSQL %s\n", p.Server.Database, p.Server.Version)

	// The name of a column may contain a line break.
	for _, note := range p.TableNotes() {
		fmt.Fprintf(&script, "-- %s\n", strings.Join(strings.Fields(note), " "))
	}

	if p.Preview != nil {
		script.WriteString(previewNotes(p.Preview))
	}

	for _, action := range p.Actions {
		fmt.Fprintf(&script, "\n-- %s %s: %s\n%s", action.Part, action.Name, action.Result, action.SQL)

		if action.Stream != nil {
			fmt.Fprintf(&script, "-- %s\n", strings.ReplaceAll(string(action.Stream), "\n", "\n-- "))
		}
	}

	script.WriteString(roleNotes)
	for _, statement := range p.RoleSQL() {
		fmt.Fprintln(&script, statement)
	}

	if note := p.BackupNote(); note != "" {
		fmt.Fprintf(&script, "-- %s\n", note)
	}

	script.WriteString(producerNotes(p.opts.Outbox))
	script.WriteString(ConsumerNotes(p.opts.Table.Schema))

	if !p.opts.NoStream {
		script.WriteString(natsNotes(p.opts.StreamSpec.Name, p.streamSubjects))
	}

	return script.String()
}

// previewNotes returns a message as SQL comments. No part of a message contains a line break.
func previewNotes(preview *rules.Preview) string {
	var notes strings.Builder
	fmt.Fprintf(&notes, "\n-- The newest row would be published as:\n--   Subject: %s\n", preview.Subject)

	for _, name := range slices.Sorted(maps.Keys(preview.Headers)) {
		fmt.Fprintf(&notes, "--   %s: %s\n", name, preview.Headers[name])
	}

	fmt.Fprintf(&notes, "--   %s\n", preview.Body)

	return notes.String()
}

const roleNotes = `
-- A least-privilege role, for an administrator to create. It also needs a password and an entry in pg_hba.conf.
`

// producerNotes returns, as an SQL comment, the privileges for inserting into the outbox table.
func producerNotes(outbox definition.Outbox) string {
	return fmt.Sprintf("-- Producers need INSERT ON %s and USAGE ON SCHEMA %s.\n",
		catalog.SQLName(outbox.Table), pg.ReadableIdentifier(outbox.Table.Schema))
}

// ConsumerNotes returns, as SQL comments, the grants for a consumer whose inbox is in the schema.
func ConsumerNotes(schema string) string {
	const notes = `-- Grants for an inbox consumer (example role: billing):
--   GRANT USAGE ON SCHEMA {schema} TO billing;
--   GRANT SELECT ON {schema}.inbox_migration TO billing;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.inbox, {schema}.inbox_attempt TO billing;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.inbox_dead_letter, {schema}.inbox_version TO billing;
`

	return strings.ReplaceAll(notes, "{schema}", pg.ReadableIdentifier(schema))
}

// natsNotes returns, as SQL comments, the permissions that the forwarder's NATS user needs.
func natsNotes(stream string, subjects []string) string {
	const notes = `-- The forwarder's NATS user needs to subscribe to _INBOX.> and to publish to {subjects},
-- $JS.API.INFO, $JS.API.STREAM.INFO.{stream}, $JS.API.STREAM.MSG.GET.{stream} and, to read the stream,
-- $JS.API.CONSUMER.CREATE.{stream}.>, $JS.API.CONSUMER.DELETE.{stream}.*, $JS.API.CONSUMER.LIST.{stream} and $JS.FC.>
`

	return strings.NewReplacer("{stream}", stream, "{subjects}", strings.Join(subjects, ", ")).Replace(notes)
}
