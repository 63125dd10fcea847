package outboxtable

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Fingerprint summarizes the catalog entries that determine which rows the replication slot delivers,
// and under which IDs. Each leader compares it with the fingerprint that its predecessor has
// recorded. If, for example, the table was removed from the publication and added again, the slot has
// skipped the rows in between, and only the changed fingerprint shows that.
type Fingerprint struct {
	// TableOID is zero if the table does not exist.
	TableOID uint32

	// HasUUIDs means that the event ID column has type uuid, so no sequence can reissue its values.
	HasUUIDs bool

	// Publication changes whenever the publication or its entry for the table is written, even if it is
	// changed back. It also differs between clusters and between tables.
	Publication string

	// RowIdentity consists of the original name of the event ID column, its type, and the row filter,
	// as in "id bigint (true)". Receipts that were written under another one may not match the rows.
	RowIdentity string
}

// rowFilterSQL goes through to_jsonb because PostgreSQL 14 has no column rowfilter. The text is
// PostgreSQL's own rendering of the parsed filter.
const rowFilterSQL = `
	SELECT '(' || coalesce(min(to_jsonb(t)->>'rowfilter'), 'true') || ')'
	FROM pg_publication_tables t
	WHERE pubname = $1 AND schemaname = $2 AND tablename = $3`

// fingerprintSQL takes the publication ($1), the schema and name of the table ($2, $3), and the
// current and original names of the event ID column ($4, $5).
const fingerprintSQL = `
	WITH outbox AS (
		SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace(quote_ident($2)) AND relname = $3
	)
	SELECT coalesce((SELECT oid FROM outbox), 0),
	       -- HasUUIDs, also for a domain over uuid.
	       EXISTS (SELECT FROM outbox, pg_attribute JOIN pg_type t ON t.oid = atttypid
	               WHERE attrelid = outbox.oid AND attname = $4 AND 'uuid'::regtype IN (atttypid, typbasetype)),
	       -- Publication. The xmin of a catalog row changes whenever it is written.
	       concat_ws(' ',
	           (SELECT system_identifier FROM pg_control_system()),
	           (SELECT oid FROM outbox),
	           (SELECT concat_ws(' ', p.xmin, (SELECT min(r.xmin::text)
	                                           FROM pg_publication_rel r, outbox
	                                           WHERE prpubid = p.oid AND prrelid = outbox.oid))
	            FROM pg_publication p
	            WHERE pubname = $1)),
	       -- RowIdentity.
	       concat_ws(' ',
	           (SELECT format('%I %s', $5::text, format_type(atttypid, NULL))
	            FROM pg_attribute, outbox
	            WHERE attrelid = outbox.oid AND attname = $4),
	           (` + rowFilterSQL + `))`

// ReadFingerprint reads the fingerprint of an outbox from the catalog.
func ReadFingerprint(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (Fingerprint, error) {
	var f Fingerprint

	row := conn.QueryRow(ctx, fingerprintSQL,
		outbox.Publication, outbox.Table.Schema, outbox.Table.Name,
		outbox.Columns.Column(decode.FieldEventID), outbox.Columns.OriginalColumn(decode.FieldEventID.String()))
	if err := row.Scan(&f.TableOID, &f.HasUUIDs, &f.Publication, &f.RowIdentity); err != nil {
		return Fingerprint{}, fmt.Errorf("read publication %q: %w", outbox.Publication, err)
	}

	return f, nil
}
