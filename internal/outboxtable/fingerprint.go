package outboxtable

import (
	"context"
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Fingerprint summarizes what determines which rows the slot delivers, and under which IDs.
type Fingerprint struct {
	// Publication changes whenever the publication or its entry for the table is written, even if it is
	// changed back. It also differs between clusters.
	Publication string

	// RowIdentity consists of the event ID column, its type, and the row filter.
	RowIdentity string
}

// Table returns the part of Publication that identifies the cluster and the table.
func (f Fingerprint) Table() string {
	fields := strings.Fields(f.Publication)

	return strings.Join(fields[:min(len(fields), 2)], " ")
}

// rowFilterSQL goes through to_jsonb because PostgreSQL 14 has no column rowfilter. The text is
// PostgreSQL's own rendering of the parsed filter.
const rowFilterSQL = `
	SELECT '(' || coalesce(min(to_jsonb(t)->>'rowfilter'), 'true') || ')'
	FROM pg_publication_tables t
	WHERE pubname = $1 AND schemaname = $2 AND tablename = $3`

const fingerprintSQL = `
	WITH outbox AS (
		SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace(quote_ident($2)) AND relname = $3
	)
	SELECT concat_ws(' ',
	           (SELECT system_identifier FROM pg_control_system()),
	           (SELECT oid FROM outbox),
	           (SELECT concat_ws(' ', p.xmin, (SELECT min(r.xmin::text)
	                                           FROM pg_publication_rel r, outbox
	                                           WHERE prpubid = p.oid AND prrelid = outbox.oid))
	            FROM pg_publication p
	            WHERE pubname = $1)),
	       concat_ws(' ',
	           (SELECT format('%I %s', attname, format_type(atttypid, NULL))
	            FROM pg_attribute, outbox
	            WHERE attrelid = outbox.oid AND attname = $4),
	           (` + rowFilterSQL + `))`

// ReadFingerprint reads the fingerprint of an outbox from the catalog.
func ReadFingerprint(ctx context.Context, conn *pg.Conn, outbox config.Outbox) (Fingerprint, error) {
	var f Fingerprint

	row := conn.QueryRow(ctx, fingerprintSQL,
		outbox.Publication, outbox.Table.Schema, outbox.Table.Name, outbox.Columns.Column(decode.FieldEventID))
	if err := row.Scan(&f.Publication, &f.RowIdentity); err != nil {
		return Fingerprint{}, fmt.Errorf("read publication %q: %w", outbox.Publication, err)
	}

	return f, nil
}
