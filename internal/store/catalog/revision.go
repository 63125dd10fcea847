package catalog

import (
	"context"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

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
