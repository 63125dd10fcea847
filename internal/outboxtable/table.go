package outboxtable

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Table is an outbox table as the catalog describes it.
type Table struct {
	outbox config.Outbox

	// columns are the mapped columns that exist.
	columns []Column

	// keys are the columns that grow with time, the most reliable first.
	keys []Key
}

// Column is a mapped column of the outbox table.
type Column struct {
	Name string

	// Identifier and Literal are the name quoted as an SQL identifier and as an SQL string.
	Identifier string
	Literal    string

	// Type has no length modifier, so a cast to it never truncates a value.
	Type string

	// BaseType differs from Type for a domain.
	BaseType string

	// InReplay reports whether the replay table also has the column.
	InReplay bool
}

// Describe reads the columns of an outbox table from the catalog.
func Describe(ctx context.Context, conn *pgx.Conn, outbox config.Outbox) (Table, error) {
	columns, err := readColumns(ctx, conn, outbox)
	if err != nil {
		return Table{}, fmt.Errorf("read columns of %s: %w", outbox.Table, err)
	}

	keys, err := readKeys(ctx, conn, outbox)
	if err != nil {
		return Table{}, fmt.Errorf("read keys of %s: %w", outbox.Table, err)
	}

	return Table{outbox: outbox, columns: columns, keys: keys}, nil
}

const columnsSQL = `
	SELECT a.attname::text AS name,
	       quote_ident(a.attname) AS identifier,
	       quote_literal(a.attname) AS literal,
	       format_type(a.atttypid, -1) AS type,
	       format_type(coalesce(nullif(t.typbasetype, 0), a.atttypid), NULL) AS base_type,
	       replay.attname IS NOT NULL AS in_replay
	FROM pg_attribute a
	JOIN pg_type t ON t.oid = a.atttypid
	LEFT JOIN pg_attribute replay ON replay.attrelid = to_regclass($2::text) AND replay.attname = a.attname
	WHERE a.attrelid = $1::text::regclass AND a.attnum > 0 AND a.attname = ANY ($3::text[])
	ORDER BY a.attnum`

func readColumns(ctx context.Context, conn *pgx.Conn, outbox config.Outbox) ([]Column, error) {
	rows, err := conn.Query(ctx, columnsSQL, outbox.Table.Sanitize(), outbox.Table.Replay().Sanitize(), outbox.MappedColumns())
	if err != nil {
		return nil, err
	}

	return pgx.CollectRows(rows, pgx.RowToStructByName[Column])
}

// Column returns the column that a field is mapped to. It fails if the table has no such column,
// or if [CheckTimeColumn] rejects that of occurred_at.
func (t Table) Column(field decode.Field) (Column, error) {
	for _, column := range t.columns {
		if column.Name != t.outbox.Columns.Column(field) {
			continue
		}

		if field == decode.FieldOccurredAt {
			return column, CheckTimeColumn(t.outbox.Table, column.Name, column.BaseType)
		}

		return column, nil
	}

	message := fmt.Sprintf("table %s has no column for %s", t.outbox.Table, field)
	hint := fmt.Sprintf("--columns %s=COLUMN", field)

	return Column{}, fault.NewOperator(fault.CodeColumnMissing, message, hint, nil)
}

// CheckTimeColumn returns an error unless a column of the given base type can serve as occurred_at.
// Only timestamptz identifies an instant. The time zone of a timestamp and the unit of a number are
// known to the writer alone, and a wrong guess would let prune delete recent rows.
func CheckTimeColumn(table decode.TableName, column, baseType string) error {
	if baseType == catalog.TypeTimestampTZ {
		return nil
	}

	name := pg.ReadableIdentifier(column)
	message := fmt.Sprintf("column %s of %s has type %s, but occurred_at must be timestamptz or unmapped (occurred_at=)",
		name, table, baseType)

	hint := fmt.Sprintf("ALTER TABLE %s ALTER COLUMN %s TYPE timestamptz -- in the time zone of its values",
		catalog.SQLName(table), name)
	if baseType != catalog.TypeTimestamp {
		hint = fmt.Sprintf("ALTER TABLE %s ADD COLUMN inserted_at timestamptz NOT NULL DEFAULT now() "+
			"-- then map occurred_at=inserted_at", catalog.SQLName(table))
	}

	return fault.NewOperator(fault.CodeTableColumnType, message, hint, nil)
}

// SQL substitutes these placeholders in a statement, and others given as pairs of name and value:
//
//	{schema}          the schema of the outbox table
//	{outbox}          the outbox table
//	{replay}          the replay table
//	{mapped_columns}  the list of the mapped columns, which both tables have
//	{event_id}        the event ID of row o, as text
//	{order}           an ORDER BY list that puts the oldest rows first
//
// Values are inserted as they are. Placeholders within them are not substituted.
func (t Table) SQL(statement string, pairs ...string) string {
	idColumn := pg.QuoteIdentifier(t.outbox.Columns.Column(decode.FieldEventID))

	pairs = append(pairs,
		"{schema}", pg.QuoteIdentifier(t.outbox.Table.Schema),
		"{outbox}", t.outbox.Table.Sanitize(),
		"{replay}", t.outbox.Table.Replay().Sanitize(),
		"{mapped_columns}", t.ColumnList(identifier),
		"{event_id}", "o."+idColumn+"::text",
		"{order}", t.order(),
	)

	return strings.NewReplacer(pairs...).Replace(statement)
}

// TimeBound returns the argument for comparing the occurred_at column with a time, or NULL for the
// zero time. It is text in UTC, which PostgreSQL converts to the type of the column.
func TimeBound(at time.Time) pgtype.Text {
	return pgtype.Text{String: at.UTC().Format(time.RFC3339Nano), Valid: !at.IsZero()}
}

// rowFilterSQL goes through to_jsonb because PostgreSQL 14 has no column rowfilter.
const rowFilterSQL = `
	SELECT coalesce(min(to_jsonb(t)->>'rowfilter'), 'true')
	FROM pg_publication_tables t
	WHERE pubname = $1 AND schemaname = $2 AND tablename = $3`

// ReadRowFilter returns the condition for the rows that the publication includes, in parentheses.
//
// The condition is an arbitrary SQL expression, so it cannot be a parameter and has to be substituted
// into statements. The text is PostgreSQL's own rendering of the parsed filter.
func ReadRowFilter(ctx context.Context, conn *pgx.Conn, outbox config.Outbox) (string, error) {
	var filter string

	err := conn.QueryRow(ctx, rowFilterSQL, outbox.Publication, outbox.Table.Schema, outbox.Table.Name).Scan(&filter)
	if err != nil {
		return "", fmt.Errorf("read publication %q: %w", outbox.Publication, err)
	}

	return "(" + filter + ")", nil
}
