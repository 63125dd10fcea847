package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// PostgreSQL does not track what the body of a PL/pgSQL function refers to, so ALTER TABLE can break
// outbox_append unnoticed. This file reads the function's INSERT. Calling it would need a producer's
// privileges, and would fire triggers.

// AppendFunction is the function that a migration has created together with the standard table.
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

// appendFunctionSQL takes a table ($1). A function is ours if it has our arguments, and a single INSERT of
// our form. If the target of that no longer exists, an index shows whether it was this table: like the
// function, the index keeps the name under which the table was created.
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
	CROSS JOIN regexp_match(prosrc, 'INSERT INTO ((?:"[^"]+"|\w+)\.(?:"[^"]+"|\w+)) \(([^;]*)\) VALUES \(([^;]*)\);') part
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
	function, err := queryOptional[AppendFunction](ctx, conn, appendFunctionSQL, table.Sanitize())
	if err != nil {
		return nil, fmt.Errorf("read the append function of %s: %w", table, err)
	}

	return function, nil
}

// assignSQL takes a table, a column and a type. It is only parsed, which needs no privilege on the table.
const assignSQL = `INSERT INTO %s (%s) VALUES (NULL::%s)`

// NeedsCast reports whether the server refuses to assign a value of a type, written as in SQL, to a column.
func NeedsCast(ctx context.Context, conn *pg.Conn, table decode.TableName, column, valueType string) bool {
	_, err := conn.PgConn().Prepare(ctx, "", fmt.Sprintf(assignSQL, table.Sanitize(), pg.QuoteIdentifier(column), valueType), nil)

	return pg.SQLState(err) == pgerrcode.DatatypeMismatch
}
