package catalog

import (
	"context"
	"errors"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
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
