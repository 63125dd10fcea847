package outboxtable

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Table builds and runs SQL for an outbox table, whose columns are known only at run time: the outbox
// maps each field of an event, such as its ID or payload, to a column. [Describe] returns a Table.
type Table struct {
	outbox definition.Outbox

	// columns are the mapped columns that exist.
	columns []Column

	// keys are the columns that grow with time, the most reliable first.
	keys []Key

	// rowFilter is the condition for the rows that the publication includes, in parentheses.
	rowFilter string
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

	// IsPadded marks char(n) and its domains, whose trailing spaces the decoder removes.
	IsPadded bool
}

// Describe reads the columns of an outbox table from the catalog.
func Describe(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (Table, error) {
	columns, err := pg.Collect[Column](ctx, conn, columnsSQL, outbox.Table.Sanitize(), outbox.MappedColumns())
	if err != nil {
		return Table{}, fmt.Errorf("read columns of %s: %w", outbox.Table, err)
	}

	keys, err := pg.Collect[Key](ctx, conn, keysSQL,
		outbox.Table.Sanitize(), outbox.Columns.Column(decode.FieldOccurredAt), definition.CreationTimeNames)
	if err != nil {
		return Table{}, fmt.Errorf("read keys of %s: %w", outbox.Table, err)
	}

	table := Table{outbox: outbox, columns: columns, keys: keys}

	err = conn.QueryRow(ctx, rowFilterSQL, outbox.Publication, outbox.Table.Schema, outbox.Table.Name).Scan(&table.rowFilter)
	if err != nil {
		return Table{}, fmt.Errorf("read publication %q: %w", outbox.Publication, err)
	}

	// Every statement needs this column.
	_, err = table.Column(decode.FieldEventID)

	return table, err
}

// columnsSQL returns the fields of [Column], in order, for the columns $2 of table $1.
const columnsSQL = `
	SELECT a.attname::text AS name,
	       quote_ident(a.attname) AS identifier,
	       quote_literal(a.attname) AS literal,
	       format_type(a.atttypid, -1) AS type,
	       format_type(coalesce(nullif(t.typbasetype, 0), a.atttypid), NULL) AS base_type,
	       t.typoutput = 'bpcharout'::regproc AS is_padded
	FROM pg_attribute a
	JOIN pg_type t ON t.oid = a.atttypid
	WHERE a.attrelid = $1::text::regclass AND a.attnum > 0 AND a.attname = ANY ($2::text[])
	ORDER BY a.attnum`

// HasUUIDs reports whether the event ID column has type uuid.
func (t Table) HasUUIDs() bool {
	column, err := t.Column(decode.FieldEventID)

	return err == nil && column.BaseType == "uuid"
}

// ColumnError is the cause of a [fault.Error] about a field whose column is missing or unusable.
type ColumnError struct {
	Outbox definition.Outbox
	Field  decode.Field

	// Candidate and BaseType describe a column for occurred_at: the one that was rejected or, if
	// there is none, a time column of the table. They may be empty.
	Candidate string
	BaseType  string

	message string
}

// Error says what is wrong with the column.
func (e *ColumnError) Error() string { return e.message }

// Column returns the column that a field is mapped to. It fails if the table has no such column,
// or if [CheckTimeColumn] rejects that of occurred_at.
func (t Table) Column(field decode.Field) (Column, error) {
	for _, column := range t.columns {
		if column.Name != t.outbox.Columns.Column(field) {
			continue
		}

		if field == decode.FieldOccurredAt {
			return column, CheckTimeColumn(t.outbox, column.Name, column.BaseType)
		}

		return column, nil
	}

	message := fmt.Sprintf("table %s has no column for %s", t.outbox.Table, field)
	cause := &ColumnError{Outbox: t.outbox, Field: field, message: message}

	if i := slices.IndexFunc(t.keys, func(key Key) bool { return key.IsTime }); field == decode.FieldOccurredAt && i >= 0 {
		cause.Candidate = t.keys[i].Name
		cause.BaseType = t.keys[i].BaseType
	}

	return Column{}, fault.NewOperator(fault.CodeColumnMissing, "", "", cause)
}

// SQL substitutes these placeholders in a statement, and others given as pairs of name and value:
//
//	{outbox}      the outbox table
//	{id_column}   the column of the event ID
//	{id_type}     its type
//	{event_id}    the event ID of row o as the decoder returns it, which a cast to text does not always yield
//	{row_filter}  the condition for the rows that the publication includes
//	{order}       an ORDER BY list that puts the oldest rows first
//
// Values are inserted as they are. Placeholders within them are not substituted. The row filter is an
// expression that the publication's owner has written, so it cannot be a parameter.
func (t Table) SQL(statement string, pairs ...string) string {
	id, _ := t.Column(decode.FieldEventID) // Describe has found it.

	pairs = append(pairs,
		"{outbox}", t.outbox.Table.Sanitize(),
		"{id_column}", id.Identifier,
		"{id_type}", id.Type,
		"{event_id}", t.Text(decode.FieldEventID),
		"{row_filter}", t.rowFilter,
		"{order}", t.order(),
	)

	return strings.NewReplacer(pairs...).Replace(statement)
}

// Text returns the expression for a field of row o as the decoder returns it. The text is empty for NULL, and if
// the table has no such column.
func (t Table) Text(field decode.Field) string {
	column, err := t.Column(field)

	switch {
	case err != nil:
		return "''"
	case column.IsPadded:
		return "pg_catalog.concat(" + qualifiedName(column) + "::pg_catalog.text)"
	default:
		return "pg_catalog.concat(" + qualifiedName(column) + ")"
	}
}

// ColumnList returns one SQL expression per mapped column, separated by commas.
func (t Table) ColumnList(expression func(Column) string) string {
	expressions := make([]string, len(t.columns))
	for i, column := range t.columns {
		expressions[i] = expression(column)
	}

	return strings.Join(expressions, ", ")
}

func qualifiedName(column Column) string {
	return "o." + column.Identifier
}
