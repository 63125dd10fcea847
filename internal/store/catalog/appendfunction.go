package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// AppendFunction describes the INSERT within outbox_append, the PL/pgSQL function that setup creates
// for applications to write events with.
//
// PostgreSQL does not track what the body of such a function refers to, so renaming a column can
// break it unnoticed. A trial call would need an application's privileges and would fire triggers, so
// the INSERT is parsed from the function's source instead, to be compared with the table.
type AppendFunction struct {
	// Name and Signature are written as in SQL.
	Name      string
	Signature string

	// ArgumentTypes has the type of each argument by its name.
	ArgumentTypes map[string]string

	// IsTableStale means that the INSERT has a former name of the table.
	IsTableStale bool

	// Columns and Values are the two lists of the INSERT, as in SQL. They have the same length.
	Columns []string
	Values  []string

	// HasTrigger reports whether a trigger may fill in other columns.
	HasTrigger bool
}

// appendFunctionSQL finds the function of table $1. It recognizes the function by the names of its
// arguments, and by a body with a single INSERT into that table.
//
// After a rename of the table, the INSERT's target no longer exists. The table's index then provides
// the link, because both keep their original names: outbox_append belongs to outbox_event_id_key.
const appendFunctionSQL = `
	SELECT p.oid::regproc::text AS name,
	       p.oid::regprocedure::text AS signature,
	       (SELECT jsonb_object_agg(name, format_type(type, NULL))
	        FROM unnest(proargnames, proargtypes::oid[]) argument (name, type)) AS argument_types,
	       target.oid IS NULL AS is_table_stale,
	       lists.columns,
	       lists.values,
	       -- The three bits of tgtype stand for BEFORE INSERT FOR EACH ROW.
	       EXISTS (SELECT FROM pg_trigger WHERE tgrelid = t.oid AND tgtype & 7 = 7 AND tgenabled <> 'D') AS has_trigger
	FROM pg_class t
	JOIN pg_proc p ON pg_has_role(proowner, t.relowner, 'MEMBER')
	              AND proargnames = '{aggregate_type, aggregate_id, event_type, payload, aggregate_version,
	                                  event_version, headers, topic, traceparent, event_id, occurred_at}'
	-- part has the target, the column list and the value list of the INSERT.
	CROSS JOIN regexp_match(prosrc, 'INSERT INTO ((?:"[^"]+"|\w+)\.(?:"[^"]+"|\w+)) \(([^;]*)\) VALUES \(([^;]*)\);') part
	-- Split both lists at their commas, except for the commas within a function call.
	CROSS JOIN LATERAL (SELECT regexp_split_to_array(btrim(part[2], E' \r\n'), ',\s*') AS columns,
	                           regexp_split_to_array(btrim(part[3], E' \r\n'), ',(?![^(]*(?:\(\))?\))\s*') AS values) lists
	LEFT JOIN pg_class target ON target.relnamespace = to_regnamespace(quote_ident((parse_ident(part[1]))[1]))
	                         AND target.relname = (parse_ident(part[1]))[2]
	WHERE t.oid = to_regclass($1)
	  AND prosrc !~* 'INSERT INTO.*INSERT INTO'
	  AND cardinality(lists.columns) = cardinality(lists.values)
	  AND coalesce(target.oid = t.oid, EXISTS (
	          SELECT FROM pg_index JOIN pg_class i ON i.oid = indexrelid
	          WHERE indrelid = t.oid AND i.relname = regexp_replace(proname, '_append$', '_event_id_key')))
	ORDER BY is_table_stale, pronamespace <> t.relnamespace
	LIMIT 1`

// ReadAppendFunction returns the function of a table, or nil if it has none or the user has rewritten it.
func ReadAppendFunction(ctx context.Context, conn *pg.Conn, table decode.TableName) (*AppendFunction, error) {
	return queryOptional[AppendFunction](ctx, conn, "read the append function of "+table.String(), appendFunctionSQL, table.Sanitize())
}

// assignSQL takes a table, a column and a type. It is only parsed, which needs no privilege on the table.
const assignSQL = `INSERT INTO %s (%s) VALUES (NULL::%s)`

// NeedsCast reports whether the server refuses to assign a value of a type, written as in SQL, to a column.
func NeedsCast(ctx context.Context, conn *pg.Conn, table decode.TableName, column, valueType string) bool {
	_, err := conn.PgConn().Prepare(ctx, "", fmt.Sprintf(assignSQL, table.Sanitize(), pg.QuoteIdentifier(column), valueType), nil)

	return pg.SQLState(err) == pgerrcode.DatatypeMismatch
}
