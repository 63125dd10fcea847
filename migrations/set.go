package migrations

import (
	"embed"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Set is the ordered migrations of one outbox or inbox. Users choose the names of the schemas and of
// the outbox table, so the embedded SQL files have placeholders, which a Set fills in.
type Set struct {
	// Schema and Table name the outbox or inbox table.
	Schema string
	Table  string

	// StateSchema contains all other tables of the set. For an inbox, it is the same as Schema.
	StateSchema string

	// History is the table in StateSchema that records the applied migrations.
	History string

	// Migrations is in ascending order of version.
	Migrations []Migration
}

//go:embed apply.sql schema.sql outbox/*.sql inbox/*.sql
var files embed.FS

// applyOnceSQL is a part of apply.sql. It takes the history table, and a migration's version, name and SQL.
const applyOnceSQL = `
  -- Migration %[3]s
  IF NOT EXISTS (SELECT FROM %[1]s WHERE version >= %[2]d) THEN

%[4]s
    INSERT INTO %[1]s (version) VALUES (%[2]d);
  END IF;
`

// Migration is one numbered SQL file with its identifiers substituted.
type Migration struct {
	// Version is the number of the file, starting at 1, and Name its name, such as "001_events".
	Version int
	Name    string

	// SQL contains the statements. They do not record the version; [Set.Script] adds that.
	SQL string

	// Optional marks the standard outbox table and its function, which a user's table can replace. They
	// belong to one outbox, so this migration is not recorded.
	Optional bool
}

// DefaultStateSchema contains the forwarder's own tables, unless it is configured otherwise.
const DefaultStateSchema = "outbox_cdc"

// Outbox returns the migrations for an outbox table, given its exact, unquoted schema and name. The
// forwarder's own tables are in [DefaultStateSchema].
func Outbox(schema, table string) Set {
	return OutboxWithState(schema, table, DefaultStateSchema)
}

// OutboxWithState is like [Outbox], but with the forwarder's own tables in another schema.
func OutboxWithState(schema, table, stateSchema string) Set {
	set := Set{Schema: schema, Table: table, StateSchema: stateSchema, History: OutboxHistory}
	set.Migrations = set.load("outbox")
	set.Migrations[0].Optional = true

	return set
}

// Inbox returns the migrations for consumers, given the exact, unquoted name of a schema. They do
// not depend on those of [Outbox].
func Inbox(schema string) Set {
	set := Set{Schema: schema, Table: "inbox", StateSchema: schema, History: InboxHistory}
	set.Migrations = set.load("inbox")

	return set
}

// WithoutStandardTable omits the outbox table and its append function, for an application that has a
// table of its own.
func (s Set) WithoutStandardTable() Set {
	s.Migrations = slices.DeleteFunc(slices.Clone(s.Migrations), func(m Migration) bool { return m.Optional })

	return s
}

// Latest returns the schema version that this release requires, or 0 for an empty set.
func (s Set) Latest() int {
	if len(s.Migrations) == 0 {
		return 0
	}

	return s.Migrations[len(s.Migrations)-1].Version
}

// Script returns SQL that applies and records the migrations. It is idempotent, contains no transaction
// control, and should be run in one transaction. Schema must exist.
// The state schema of an outbox is created if necessary.
//
// The script passes over migrations that are already recorded, so setting up a second outbox does not
// disturb the forwarders of the first. On the tables that it creates, except for the outbox table, it
// revokes what ALTER DEFAULT PRIVILEGES has granted. It only warns of such grants on an existing table.
func (s Set) Script() string {
	var script, recorded strings.Builder

	state := s.State()

	if s.History == OutboxHistory {
		fmt.Fprintf(&script, "%s\n%s\n", s.render("schema.sql"), state.CheckOwnerSQL(s.Schema, s.Table))
	}

	for _, m := range s.Migrations {
		if m.Optional {
			fmt.Fprintf(&script, "-- Migration %s\n%s\n", m.Name, m.SQL)
		} else {
			fmt.Fprintf(&recorded, applyOnceSQL, pg.QuoteIdentifier(s.StateSchema, s.History), m.Version, m.Name, m.SQL)
		}
	}

	if recorded.Len() > 0 {
		apply := state.render(readFile("apply.sql"), "{migrations}", recorded.String(), "{default_grants}", state.DefaultGrantsSQL())
		script.WriteString(apply)
	}

	return script.String()
}

// State returns the schema that contains the tables of the set, except for an outbox table.
func (s Set) State() State {
	return State{Schema: s.StateSchema, History: s.History}
}

// uuidV7SQL makes a version 7 UUID (RFC 9562) without a function of our own; PostgreSQL has uuidv7 only since
// version 18. It overwrites the first 48 bits of a random UUID with the Unix time in milliseconds, and sets the
// two bits by which version 7 differs from version 4.
const uuidV7SQL = `encode(set_bit(set_bit(overlay(uuid_send(gen_random_uuid()) ` +
	`PLACING substr(int8send((extract(epoch FROM clock_timestamp()) * 1000)::bigint), 3) FROM 1), 52, 1), 53, 1), 'hex')::uuid`

// render returns a file with its placeholders substituted.
func (s Set) render(elements ...string) string {
	return s.State().render(readFile(elements...),
		"{uuidv7}", uuidV7SQL,
		"{table}", pg.QuoteIdentifier(s.Schema, s.Table),
		"{append}", pg.QuoteIdentifier(s.Schema, s.Table+"_append"),
	)
}

// load reads a directory of migrations.
func (s Set) load(dir string) []Migration {
	entries, err := files.ReadDir(dir)
	if err != nil {
		panic(err) // The directory is embedded.
	}

	list := make([]Migration, len(entries))

	for i, entry := range entries {
		version := i + 1
		if !strings.HasPrefix(entry.Name(), fmt.Sprintf("%03d_", version)) {
			panic("migration is out of sequence: " + entry.Name())
		}

		list[i] = Migration{
			Version: version,
			Name:    strings.TrimSuffix(entry.Name(), ".sql"),
			SQL:     s.render(dir, entry.Name()),
		}
	}

	return list
}

// readFile returns an embedded file. A failure to read one is a programming error.
func readFile(elements ...string) string {
	content, err := files.ReadFile(path.Join(elements...))
	if err != nil {
		panic(err)
	}

	return string(content)
}
