package outboxtable

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// Key is a column whose value grows with time, such as a serial id or created_at. The table does not
// record the order of commits, so keys stand in for it when rows are published from the table.
type Key struct {
	Name string

	// Identifier is the name, quoted for SQL.
	Identifier string
	BaseType   string

	IsTime    bool
	IsIndexed bool
	IsNotNull bool

	// IsOrderOnly marks a time that orders rows, but cannot be compared with the server's clock, such
	// as a timestamp without a time zone.
	IsOrderOnly bool
}

// keysSQL returns the fields of each [Key] of table $1. It first classifies the columns:
//
//	is_sequence      an integer that is named id, or filled by a sequence
//	is_mapped        the column of occurred_at, whose name is $2
//	name_rank        its place among the usual names of a creation time ($3), so 1 for occurred_at;
//	                 a nullable sent_time has none, because a poller sets it after publishing
//	defaults_to_now  a timestamp that defaults to the current time
//
// Any of these makes a key, if the type is a timestamp or a number. Sequences come first, then the
// mapped or well-named times that every row has, and then the others.
const keysSQL = `
	WITH attribute AS (
		SELECT attrelid, attnum, attname, attnotnull, base_type,
		       base_type IN ('integer', 'bigint') AND (attname = 'id' OR attidentity <> '' OR expression LIKE 'nextval(%')
		           AS is_sequence,
		       attname = $2::text AS is_mapped,
		       CASE WHEN attnotnull OR attname !~* '^sent'
		            THEN array_position($3::text[], lower(replace(attname, '_', ''))) END AS name_rank,
		       base_type LIKE 'timestamp%' AND expression ~* '(now|_timestamp)\M' AS defaults_to_now
		FROM pg_attribute
		JOIN pg_type t ON t.oid = atttypid
		LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum,
		LATERAL format_type(coalesce(nullif(typbasetype, 0), atttypid), NULL) base_type,
		LATERAL coalesce(pg_get_expr(adbin, adrelid), '') expression
		WHERE attrelid = $1::text::regclass AND attnum > 0
	)
	SELECT attname::text, quote_ident(attname), base_type, NOT is_sequence,
	       -- IsIndexed: the column leads a complete index that can return rows in order.
	       EXISTS (SELECT FROM pg_index
	               WHERE indrelid = attrelid AND indkey[0] = attnum AND indisvalid AND indpred IS NULL
	                 AND pg_index_column_has_property(indexrelid, 1, 'orderable')),
	       attnotnull,
	       -- IsOrderOnly: any time but a timestamptz that is mapped or defaults to now.
	       NOT is_sequence AND NOT (base_type = 'timestamp with time zone' AND (is_mapped OR defaults_to_now))
	FROM attribute
	WHERE is_sequence OR defaults_to_now
	   OR (is_mapped OR name_rank IS NOT NULL) AND base_type ~ '^(timestamp|integer$|bigint$|numeric$|double)'
	ORDER BY is_sequence DESC, attname = 'id' DESC,
	         (is_mapped OR name_rank IS NOT NULL) AND (attnotnull OR defaults_to_now) DESC, is_mapped DESC, name_rank, attnum`

// Keys returns the columns by which rows are ordered when they are published from the table. Where all of them are
// equal, or if there are none, the row that was last written earlier goes first.
func (t Table) Keys() []Key {
	return t.keys
}

// order returns an ORDER BY list that puts the oldest rows first. An UPDATE changes xmin and ctid,
// so they only break ties. A column that was added later is NULL in the older rows.
func (t Table) order() string {
	var terms []string
	for _, key := range t.keys {
		term := "o." + key.Identifier
		if !key.IsNotNull {
			term += " NULLS FIRST"
		}

		terms = append(terms, term)
	}

	return strings.Join(append(terms, "age(o.xmin) DESC", "o.tableoid", "o.ctid"), ", ")
}

// AuditKey returns an indexed key by which the audit, a periodic search for undelivered rows, can
// resume where it has stopped. It returns nil if there is none.
func (t Table) AuditKey() *Key {
	for _, key := range t.cursorKeys() {
		if key.IsIndexed {
			return &key
		}
	}

	return nil
}

// cursorKeys returns the keys that the audit could use if they had an index.
func (t Table) cursorKeys() []Key {
	return slices.DeleteFunc(slices.Clone(t.keys), func(key Key) bool { return key.IsOrderOnly })
}

// SuggestAuditIndex returns a statement that lets the audit leave out the rows that it has already
// checked, or an empty string if the table has a suitable index.
func SuggestAuditIndex(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (string, error) {
	table, err := Describe(ctx, conn, outbox)
	if err != nil {
		return "", err
	}

	name := catalog.SQLName(outbox.Table)
	keys := table.cursorKeys()

	switch {
	case table.AuditKey() != nil:
		return "", nil

	case len(keys) > 0:
		return fmt.Sprintf("CREATE INDEX ON %s (%s)", name, keys[0].Identifier), nil

	default:
		addColumn := fmt.Sprintf("ALTER TABLE %s ADD COLUMN inserted_at timestamptz NOT NULL DEFAULT now()", name)

		return fmt.Sprintf("%s; CREATE INDEX ON %s (inserted_at)", addColumn, name), nil
	}
}
