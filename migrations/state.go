package migrations

import (
	_ "embed"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// The tables that record applied migrations.
const (
	OutboxHistory = "outbox_migration"
	InboxHistory  = "inbox_migration"
)

// SchemaComment marks a state schema that a migration script has created.
const SchemaComment = "Created by outbox-cdc."

var (
	//go:embed owner.sql
	checkOwnerSQL string

	//go:embed grants.sql
	defaultGrantsSQL string
)

// State is a PostgreSQL schema with the bookkeeping tables of the forwarder, or those of an inbox. It
// builds the queries that check who controls those tables. Both the migration scripts and the commands
// run these queries, so that they reach the same result.
type State struct {
	// Schema is the exact, unquoted name.
	Schema string

	// History is the table that records the applied migrations, [OutboxHistory] or [InboxHistory]. An
	// outbox and an inbox can share a schema, so it also selects whose tables are meant.
	History string
}

// OutboxState describes the schema with the forwarder's tables, given its exact, unquoted name.
func OutboxState(schema string) State {
	return State{Schema: schema, History: OutboxHistory}
}

// Tables returns the names of the tables as of the latest migration.
func (s State) Tables() []string {
	if s.History == InboxHistory {
		return []string{"inbox", "inbox_attempt", "inbox_dead_letter", "inbox_version", InboxHistory}
	}

	return []string{"outbox_definition", "outbox_dead_letter", "outbox_receipt", "outbox_request", "outbox_gap", "outbox_source", OutboxHistory}
}

// CheckOwnerSQL returns a statement that changes nothing, and fails with SQLSTATE
// invalid_schema_definition if the schema or one of its tables belongs to a role that the current one
// has no reason to trust. The owner of the given outbox table is trusted.
func (s State) CheckOwnerSQL(tableSchema, table string) string {
	return s.render(checkOwnerSQL, "{outbox_schema_name}", pg.QuoteLiteral(tableSchema), "{outbox_name}", pg.QuoteLiteral(table))
}

// DefaultGrantsSQL returns a query for the grants on the tables that match default privileges. It has
// one row per role, with the columns grantee and tables, both written as in SQL.
func (s State) DefaultGrantsSQL() string {
	return s.render(defaultGrantsSQL)
}

// render substitutes the names of the schema and its tables in a template, and further pairs of a
// placeholder and its text.
func (s State) render(template string, pairs ...string) string {
	tables := s.Tables()
	for i, name := range tables {
		tables[i] = pg.QuoteLiteral(name)
	}

	own := []string{
		"{schema}", pg.QuoteIdentifier(s.Schema),
		"{schema_name}", pg.QuoteLiteral(s.Schema),
		"{schema_comment}", pg.QuoteLiteral(SchemaComment),
		"{history}", pg.QuoteIdentifier(s.Schema, s.History),
		"{history_name}", pg.QuoteLiteral(s.History),
		"{table_names}", strings.Join(tables, ", "),
	}

	return strings.NewReplacer(append(own, pairs...)...).Replace(template)
}
