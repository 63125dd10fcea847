package setup

import (
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Script returns the plan as SQL that psql can run. Everything else is in comments.
func (p *Plan) Script() string {
	var script strings.Builder
	fmt.Fprintf(&script, "-- outbox-cdc setup: database %s, PostgreSQL %s\n", p.Server.Database, p.Server.Version)

	for _, action := range p.Actions {
		fmt.Fprintf(&script, "\n-- %s %s: %s\n%s", action.Part, action.Name, action.Result, action.SQL)

		if action.Stream != nil {
			fmt.Fprintf(&script, "-- %s\n", strings.ReplaceAll(string(action.Stream), "\n", "\n-- "))
		}
	}

	script.WriteString(roleNotes)
	for _, statement := range RoleSQL(p.opts.Outbox, p.Server.Database) {
		fmt.Fprintln(&script, statement)
	}

	table := p.opts.Table
	fmt.Fprintf(&script, producerNotes, catalog.SQLName(table), pg.ReadableIdentifier(table.Schema))
	script.WriteString(ConsumerNotes(table.Schema))

	if !p.opts.NoStream {
		fmt.Fprintf(&script, natsNotes, strings.Join(p.opts.StreamSpec.Subjects, ", "), p.opts.StreamSpec.Name)
	}

	return script.String()
}

// RoleSQL returns the statements that create a least-privilege role for the forwarder. They are
// only printed, never run.
func RoleSQL(outbox config.Outbox, database string) []string {
	const role = "outbox_cdc"

	statements := []string{
		fmt.Sprintf("CREATE ROLE %s LOGIN REPLICATION;", role),
		fmt.Sprintf("GRANT CONNECT, TEMPORARY ON DATABASE %s TO %s;", pg.ReadableIdentifier(database), role),
		fmt.Sprintf("GRANT USAGE ON SCHEMA %s TO %s;", pg.ReadableIdentifier(outbox.Table.Schema), role),
	}

	grants := catalog.RequiredGrants(outbox)
	for _, grant := range grants.Internal() {
		statements = append(statements, grant.SQL(role)+";")
	}

	return append(statements, grants.Outbox.SQL(role)+"; -- for replay, verify, recover and prune")
}

// ConsumerNotes returns, as SQL comments, the grants for a consumer whose inbox is in the schema.
func ConsumerNotes(schema string) string {
	return fmt.Sprintf(consumerNotes, pg.ReadableIdentifier(schema))
}

const roleNotes = `
-- A least-privilege role, which setup does not create. It also needs a password and an entry in pg_hba.conf.
`

const producerNotes = `-- Producers need INSERT ON %s and USAGE ON SCHEMA %s.
`

const consumerNotes = `-- Grants for an inbox consumer (example role: billing):
--   GRANT USAGE ON SCHEMA %[1]s TO billing;
--   GRANT SELECT ON %[1]s.inbox_migration TO billing;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON %[1]s.inbox, %[1]s.inbox_attempt TO billing;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON %[1]s.inbox_dead_letter, %[1]s.inbox_version TO billing;
`

const natsNotes = `-- The forwarder's NATS user needs to subscribe to _INBOX.> and to publish to %[1]s,
-- $JS.API.INFO, $JS.API.STREAM.INFO.%[2]s, $JS.API.STREAM.MSG.GET.%[2]s and, to read the stream,
-- $JS.API.CONSUMER.CREATE.%[2]s.>, $JS.API.CONSUMER.DELETE.%[2]s.*, $JS.API.CONSUMER.LIST.%[2]s and $JS.FC.>
`
