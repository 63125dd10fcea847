package catalog

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Archive describes the table that receives a copy of each row before the row is deleted.
type Archive struct {
	Exists bool

	// IsWritable reports whether the current role may insert rows.
	IsWritable bool

	// Columns are those of the outbox table, except for any that the archive generates.
	Columns []ArchiveColumn
}

// ArchiveColumn is a column of the outbox table.
type ArchiveColumn struct {
	Name string
	Type string

	// IsMissing means that the archive has no column of that name.
	IsMissing bool
}

// archiveSQL takes the schema and name of the archive ($1, $2) and of the outbox table ($3, $4).
const archiveSQL = `
	SELECT archive.oid IS NOT NULL AS exists,
	       (has_schema_privilege(archive.relnamespace, 'USAGE') AND has_table_privilege(archive.oid, 'INSERT')) IS TRUE AS is_writable,
	       (SELECT jsonb_agg(jsonb_build_object(
	                   'name', o.attname,
	                   'type', format_type(o.atttypid, o.atttypmod),
	                   'ismissing', a.attname IS NULL) ORDER BY o.attnum)
	        FROM pg_attribute o
	        LEFT JOIN pg_attribute a ON a.attrelid = archive.oid AND a.attname = o.attname
	        WHERE o.attrelid = outbox.oid AND o.attnum > 0 AND NOT o.attisdropped
	          AND coalesce(a.attgenerated, '') = '') AS columns
	FROM (SELECT) AS one_row
	LEFT JOIN pg_class archive ON archive.relnamespace = to_regnamespace(quote_ident($1)) AND archive.relname = $2
	LEFT JOIN pg_class outbox ON outbox.relnamespace = to_regnamespace(quote_ident($3)) AND outbox.relname = $4`

// readArchive returns nil if the outbox has no archive. It takes no lock, so that maintenance of the archive
// cannot delay a forwarder.
func readArchive(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*Archive, error) {
	if !outbox.HasArchive() {
		return nil, nil
	}

	archive, err := queryOne[Archive](ctx, conn, "read archive "+outbox.Archive.String(), archiveSQL,
		outbox.Archive.Schema, outbox.Archive.Name, outbox.Table.Schema, outbox.Table.Name)
	if err != nil {
		return nil, err
	}

	return &archive, nil
}
