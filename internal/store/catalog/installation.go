package catalog

import (
	"context"
	"errors"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Installation is the state of an outbox in PostgreSQL. A pointer is nil if the object is missing.
type Installation struct {
	// Outbox is the configuration that was inspected.
	Outbox definition.Outbox

	Server      Server
	Schema      Schema
	Table       *Table
	DeadLetters *Table
	Publication *Publication
	Slot        *slot.Info

	// Archive is nil if the outbox has none.
	Archive *Archive

	// Renamed is the table that the outbox has delivered from, if that has another name now. It is looked up
	// only if Table is missing or is not in the publication.
	Renamed *RenamedTable

	// MissingReceiptGrants lists what the current role still needs in order to write receipts.
	MissingReceiptGrants []Grant

	Alternatives Alternatives
}

// IsMigrated reports whether setup has applied the migrations for this outbox. Outboxes share the
// schema version, so a version alone may stem from another outbox. This outbox must also have a
// stored definition, or the append function that only a migration creates.
func (inst *Installation) IsMigrated() bool {
	isKnown := inst.Outbox.Lifecycle != definition.Proposed || inst.Schema.HasAppendFunction

	return inst.Schema.Version > 0 && isKnown
}

// Column returns the column that a field is mapped to, or nil if it or the table does not exist.
func (inst *Installation) Column(field decode.Field) *Column {
	if inst.Table == nil {
		return nil
	}

	return inst.Table.Column(inst.Outbox.Columns.Column(field))
}

// Alternatives names the objects that the user may have meant instead.
type Alternatives struct {
	// ShadowingTable is a table of the same name elsewhere in the user's search_path, if any.
	ShadowingTable string

	// Tables differ from the outbox at most in schema and letter case.
	Tables []string
}

// ErrStandby is the cause of the error that [Inspect] returns on a standby server.
var ErrStandby = errors.New("the PostgreSQL server is a standby")

// Inspect reads the state of an outbox. It returns a transient error on a standby server, whose
// slots are not those of the primary.
func Inspect(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*Installation, error) {
	server, err := ReadServer(ctx, conn)
	if err != nil {
		return nil, err
	}
	if server.InRecovery {
		return nil, &fault.Error{Class: fault.Transient, Code: fault.CodePostgresUnreachable, Err: ErrStandby}
	}

	inst := &Installation{Outbox: outbox, Server: server}

	// Objects are read in the reverse order of their creation. During a concurrent setup, we
	// therefore never see an object without those that it depends on.
	if inst.Slot, err = slot.Read(ctx, conn, outbox.Slot); err != nil {
		return nil, err
	}
	if inst.Publication, err = ReadPublication(ctx, conn, outbox.Publication); err != nil {
		return nil, err
	}
	if inst.Schema, err = ReadOutboxSchema(ctx, conn, outbox); err != nil {
		return nil, err
	}

	if inst.Archive, err = readArchive(ctx, conn, outbox); err != nil {
		return nil, err
	}

	grants := RequiredGrants(outbox)
	if inst.MissingReceiptGrants, err = missingGrants(ctx, conn, grants.Receipts, grants.Requests, grants.Gaps, grants.Sources); err != nil {
		return nil, err
	}

	if inst.DeadLetters, err = ReadTable(ctx, conn, outbox.DeadLetterTable()); err != nil {
		return nil, err
	}
	if inst.Table, err = ReadTable(ctx, conn, outbox.Table); err != nil {
		return nil, err
	}

	isUnpublished := inst.Publication != nil && inst.Publication.Find(outbox.Table) == nil
	if inst.Table == nil || isUnpublished {
		if inst.Renamed, err = ReadRenamedTable(ctx, conn, outbox); err != nil {
			return nil, err
		}
	}

	inst.Alternatives, err = queryOne[Alternatives](ctx, conn, "list similar tables", alternativesSQL,
		outbox.Table.Schema, outbox.Table.Name, pg.UserSearchPath)
	if err != nil {
		return nil, err
	}

	return inst, nil
}

// alternativesSQL takes the schema ($1) and name ($2) of the outbox table, and the name of the
// setting that preserves the user's search_path ($3). A table shadows the outbox if both schemas
// are in that path: with "app, public", an INSERT INTO outbox goes to app.outbox, and an outbox on
// public.outbox never sees it.
const alternativesSQL = `
	WITH user_path AS (
		SELECT regexp_split_to_array(replace(current_setting($3), '$user', current_user), '[", ]+') AS schemas
	)
	SELECT (SELECT coalesce(min(format('%I.%I', schemaname, tablename)), '')
	        FROM pg_tables, user_path
	        WHERE schemaname <> $1::text AND tablename = $2::text
	          AND ARRAY[schemaname::text, $1::text] <@ schemas) AS shadowing_table,
	       ARRAY(SELECT oid::regclass::text
	             FROM pg_class
	             WHERE lower(relname) = lower($2) AND relkind IN ('r', 'p')) AS tables`

// ReadRevision returns an opaque value that changes when the server restarts, and when the tables,
// privileges, publication or stored definition of an outbox change. A caller that polls can thus
// repeat the more expensive [Inspect] only after a change. It fails if outbox.StateSchema is missing.
func ReadRevision(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (string, error) {
	statement := strings.Replace(revisionSQL, "{definitions}", outbox.DefinitionTable().Sanitize(), 1)

	return pg.QueryValue[string](ctx, conn, "read the catalog", statement,
		outbox.Table.Schema, outbox.Table.Name, outbox.StateSchema, outbox.Publication, migrations.OutboxState(outbox.StateSchema).Tables())
}

// revisionSQL hashes the xmin of the catalog rows that describe an outbox. Every change of a row,
// as by ALTER TABLE or GRANT, gives it a new xmin. It takes the schema ($1) and name ($2) of the
// outbox table, the state schema ($3), the publication ($4), and the names of our tables ($5).
//   - namespace has the two schemas.
//   - relation has the outbox table, our tables, and their partitions. Unlike pg_partition_tree,
//     pg_inherits can be read without locking the tables.
//   - version has the xmin of these objects and their parts, of the role memberships, and of the
//     definitions.
const revisionSQL = `
	WITH RECURSIVE namespace AS (
		SELECT oid, nspname, xmin FROM pg_namespace WHERE nspname IN ($1, $3)
	), relation AS (
		SELECT c.oid
		FROM namespace n
		JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = ANY (ARRAY[$2::name] || $5::name[])
		UNION
		SELECT inhrelid FROM pg_inherits JOIN relation ON inhparent = relation.oid
	), publication AS (
		SELECT oid, xmin FROM pg_publication WHERE pubname = $4
	), version AS (
		SELECT xmin FROM namespace
		UNION ALL SELECT xmin FROM pg_class WHERE oid = ANY (ARRAY(SELECT oid FROM relation))
		UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid = ANY (ARRAY(SELECT oid FROM relation)) AND attnum > 0
		UNION ALL SELECT xmin FROM pg_index WHERE indrelid = ANY (ARRAY(SELECT oid FROM relation))
		UNION ALL SELECT xmin FROM publication
		UNION ALL SELECT xmin FROM pg_publication_rel WHERE prpubid IN (SELECT oid FROM publication)
		UNION ALL SELECT xmin FROM pg_auth_members
		UNION ALL SELECT xmin FROM {definitions}
	)
	SELECT concat_ws(' ', pg_postmaster_start_time(), pg_is_in_recovery(), current_setting('synchronous_standby_names'),
	                 md5(string_agg(xmin::text, ' ' ORDER BY xmin::text)))
	FROM version`
