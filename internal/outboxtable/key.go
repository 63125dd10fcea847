package outboxtable

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Key is a column whose value grows with time.
type Key struct {
	// Identifier is the name of the column, quoted for SQL.
	Identifier string

	IsTime    bool
	IsIndexed bool

	// IsLocalTime marks a timestamp without time zone. It orders rows, but cannot be compared with
	// the current time.
	IsLocalTime bool

	IsNotNull bool
}

// keysSQL selects integer columns that are named id or filled by a sequence, and timestamp columns
// that are mapped to occurred_at or default to the current time.
const keysSQL = `
	SELECT quote_ident(a.attname),
	       a.atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype) AS is_time,
	       EXISTS (SELECT FROM pg_index
	               WHERE indrelid = a.attrelid AND indkey[0] = a.attnum AND indisvalid AND indpred IS NULL
	                 AND pg_index_column_has_property(indexrelid, 1, 'orderable')),
	       a.atttypid = 'timestamp'::regtype,
	       a.attnotnull
	FROM pg_attribute a
	LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
	WHERE a.attrelid = $1::text::regclass
	  AND CASE WHEN a.atttypid IN ('int4'::regtype, 'int8'::regtype)
	           THEN a.attname = 'id' OR a.attidentity <> '' OR pg_get_expr(adbin, adrelid) LIKE 'nextval(%'
	           WHEN a.atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype)
	           THEN a.attname = $2::text OR pg_get_expr(adbin, adrelid) ~* '(now|_timestamp)\M'
	      END
	ORDER BY is_time, a.attname IN ('id', $2::text) DESC, a.attnum`

func readKeys(ctx context.Context, conn *pg.Conn, outbox config.Outbox) ([]Key, error) {
	rows, err := conn.Query(ctx, keysSQL, outbox.Table.Sanitize(), outbox.Columns.Column(decode.FieldOccurredAt))
	if err != nil {
		return nil, err
	}

	return pgx.CollectRows(rows, pgx.RowToStructByPos[Key])
}

// order returns an ORDER BY list that puts the oldest rows first. An UPDATE changes xmin and ctid,
// so they only break ties.
func (t Table) order() string {
	const tieBreakers = "age(o.xmin) DESC, o.tableoid, o.ctid"

	if len(t.keys) == 0 {
		return tieBreakers
	}

	return "o." + t.keys[0].Identifier + ", " + tieBreakers
}

// AuditKey returns the column that the audit's cursor refers to, or nil if none is suitable.
func (t Table) AuditKey() *Key {
	for _, key := range t.cursorKeys() {
		if key.IsIndexed {
			return &key
		}
	}

	return nil
}

// HasIndexedKey reports whether a column grows with time and has an index.
func (t Table) HasIndexedKey(column Column) bool {
	return slices.ContainsFunc(t.keys, func(key Key) bool { return key.IsIndexed && key.Identifier == column.Identifier })
}

// cursorKeys returns the keys that the audit could use if they had an index.
func (t Table) cursorKeys() []Key {
	return slices.DeleteFunc(slices.Clone(t.keys), func(key Key) bool { return key.IsLocalTime })
}

// SuggestAuditIndex returns a statement that lets the audit skip the rows that it has already
// checked, or an empty string if the table has a suitable index.
func SuggestAuditIndex(ctx context.Context, conn *pg.Conn, outbox config.Outbox) (string, error) {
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
