package prune

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// archive is the table that receives a copy of each row before the row is deleted.
type archive struct {
	name  decode.TableName
	table *table

	// log may be nil.
	log *slog.Logger

	// columns is the SQL list of the columns that are copied.
	columns string
}

const (
	createArchiveSQL = `CREATE TABLE IF NOT EXISTS {archive} (LIKE {outbox})`

	// archiveColumnsSQL lists the columns of outbox table $1, except those that archive $2 generates.
	archiveColumnsSQL = `
		SELECT o.attname::text, format_type(o.atttypid, o.atttypmod), a.attname IS NULL
		FROM pg_attribute o
		LEFT JOIN pg_attribute a ON a.attrelid = $2::text::regclass AND a.attname = o.attname
		WHERE o.attrelid = $1::text::regclass AND o.attnum > 0 AND NOT o.attisdropped
		  AND coalesce(a.attgenerated, '') = ''
		ORDER BY o.attnum`
)

type archiveColumn struct {
	Name      string
	Type      string
	IsMissing bool
}

// prepare creates the archive or adds its missing columns. It runs even if no row is old enough yet, so that
// a mistake does not take a retention period to show.
func (a *archive) prepare(ctx context.Context, isDryRun bool) (err error) {
	if a.name, err = ResolveArchive(ctx, a.table.conn, a.table.outbox, a.name); err != nil {
		return err
	}

	// A dry run finds out whether the archive would work by taking the same steps, and undoing them.
	if isDryRun {
		tx, err := a.table.conn.Begin(ctx)
		if err != nil {
			return fmt.Errorf("begin transaction: %w", err)
		}
		defer tx.Rollback(ctx) //nolint:errcheck // A failed rollback closes the connection.
	}

	if err := a.ensureTable(ctx); err != nil {
		return err
	}

	columns, err := pg.Collect[archiveColumn](ctx, a.table.conn, archiveColumnsSQL, a.table.outbox.Table.Sanitize(), a.name.Sanitize())
	if err != nil {
		return fmt.Errorf("read columns of %s: %w", a.name, err)
	}

	if columns, err = a.addColumns(ctx, columns); err != nil {
		return err
	}

	var names []string
	for _, column := range columns {
		names = append(names, pg.QuoteIdentifier(column.Name))
	}

	a.columns = strings.Join(names, ", ")

	return nil
}

// ensureTable looks the table up first, because even CREATE TABLE IF NOT EXISTS needs CREATE on the schema.
func (a *archive) ensureTable(ctx context.Context) error {
	table, err := catalog.ReadTable(ctx, a.table.conn, a.name)
	if err != nil {
		return err
	}

	server, err := catalog.ReadServer(ctx, a.table.conn)
	if err != nil {
		return err
	}

	schema := pg.ReadableIdentifier(a.name.Schema)
	grant := fmt.Sprintf("GRANT USAGE ON SCHEMA %s TO %s; GRANT INSERT ON %s TO %[2]s",
		schema, pg.ReadableIdentifier(server.Role), catalog.SQLName(a.name))

	if table != nil {
		if table.IsSchemaUsable && table.Allows([]string{"INSERT"}) {
			return nil
		}

		message := fmt.Sprintf("role %s may not insert into archive %s", server.Role, a.name)

		return fault.NewOperator(fault.CodeTableArchive, message, rules.AsOwner("%s", grant), nil)
	}

	variant, err := catalog.FindCaseVariant(ctx, a.table.conn, a.name)
	if err != nil {
		return err
	}

	if variant != nil && strings.EqualFold(variant.Schema, a.name.Schema) {
		message := fmt.Sprintf("archive %s does not exist, but differs from %s only in case", a.name, catalog.SQLName(*variant))

		return fault.NewUsage(message, "repeat the command with --archive-to "+definition.QuoteShell(catalog.SQLName(*variant)))
	}

	create := a.sql(createArchiveSQL)
	if _, err = a.table.conn.Exec(ctx, create); err == nil {
		return nil
	}

	err = fmt.Errorf("create archive %s: %w", a.name, err)

	switch pg.SQLState(err) {
	case pgerrcode.InsufficientPrivilege:
		return fault.NewOperator(fault.CodeTableArchive, "", rules.AsOwner("%s; %s", create, grant), err)
	case pgerrcode.InvalidSchemaName:
		return fault.NewOperator(fault.CodeTableArchive, "", rules.AsOwner("CREATE SCHEMA %s; %s; %s", schema, create, grant), err)
	default:
		return err
	}
}

// addColumns adds the missing columns if this role may, and returns the columns that the archive then has.
func (a *archive) addColumns(ctx context.Context, columns []archiveColumn) ([]archiveColumn, error) {
	var missing, clauses []string

	for _, column := range columns {
		if column.IsMissing {
			missing = append(missing, column.Name)
			clauses = append(clauses, fmt.Sprintf("ADD COLUMN IF NOT EXISTS %s %s", pg.ReadableIdentifier(column.Name), column.Type))
		}
	}

	if len(missing) == 0 {
		return columns, nil
	}

	alter := fmt.Sprintf("ALTER TABLE %s %s", catalog.SQLName(a.name), strings.Join(clauses, ", "))
	hint := rules.AsOwner("%s", alter)

	// Such a table cannot hold the events, and may not be meant as their archive at all.
	for _, name := range a.table.outbox.MappedColumns() {
		if slices.Contains(missing, name) {
			message := fmt.Sprintf("archive %s has no column %s, which is part of each event", a.name, name)

			return nil, fault.NewOperator(fault.CodeTableArchive, message, hint, nil)
		}
	}

	_, err := a.table.conn.Exec(ctx, alter)
	if err == nil {
		return columns, nil
	}
	if pg.SQLState(err) != pgerrcode.InsufficientPrivilege {
		return nil, fmt.Errorf("add columns to archive %s: %w", a.name, err)
	}

	if a.log != nil {
		a.log.Warn("columns are not archived", "code", fault.CodeTableArchive, "columns", strings.Join(missing, ","), "hint", hint)
	}

	return slices.DeleteFunc(columns, func(column archiveColumn) bool { return column.IsMissing }), nil
}

// sql is [table.sql] with the additional placeholders {archive} and {columns}.
// Statements name every column, because an existing archive may order them differently.
func (a *archive) sql(statement string, pairs ...string) string {
	return a.table.sql(statement, append(pairs, "{archive}", a.name.Sanitize(), "{columns}", a.columns)...)
}

// ResolveArchive returns the qualified name of an archive. It refuses one that an outbox publishes, where each
// archived row would become an event again.
func ResolveArchive(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, name decode.TableName) (decode.TableName, error) {
	name.Schema = cmp.Or(name.Schema, outbox.Table.Schema)

	publisher, err := findPublisher(ctx, conn, outbox, name)
	if err != nil || publisher == "" {
		return name, err
	}

	message := fmt.Sprintf("%s publishes the rows of archive %s, so each archived row would become an event again", publisher, name)

	return name, fault.NewUsage(message, "give --archive-to a table that belongs to no outbox")
}

// findPublisher describes an outbox that publishes rows of a table. It returns "" if there is none.
func findPublisher(ctx context.Context, conn *pg.Conn, own definition.Outbox, table decode.TableName) (string, error) {
	relatives, err := catalog.ReadRelatives(ctx, conn, table)
	if err != nil {
		return "", err
	}
	if slices.Contains(relatives, own.Table) {
		return "outbox " + own.Slot, nil
	}

	others, err := catalog.ReadOtherOutboxesOf(ctx, conn, table, own)
	if err != nil {
		return "", err
	}
	if len(others) > 0 {
		return "outbox " + others[0].Slot, nil
	}

	// Of an outbox whose state schema this role cannot read, only the publication that setup has created is visible.
	names, err := catalog.ListPublicationsOf(ctx, conn, relatives)
	if err != nil {
		return "", err
	}

	for _, name := range names {
		publication, err := catalog.ReadPublication(ctx, conn, name)
		if err != nil {
			return "", err
		}

		if isOutbox := publication != nil && publication.IsOurs && len(publication.Tables) == 1; isOutbox {
			return "the outbox of publication " + name, nil
		}
	}

	return "", nil
}
