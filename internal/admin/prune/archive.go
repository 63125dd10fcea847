package prune

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// ResolveArchive returns the qualified name of an archive. It refuses one that an outbox publishes, where each
// archived row would become an event again.
func ResolveArchive(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, archive decode.TableName) (decode.TableName, error) {
	archive.Schema = cmp.Or(archive.Schema, outbox.Table.Schema)

	publisher, err := findPublisher(ctx, conn, outbox, archive)
	if err != nil || publisher == "" {
		return archive, err
	}

	message := fmt.Sprintf("%s publishes the rows of archive %s, so each archived row would become an event again", publisher, archive)

	return archive, fault.NewUsage(message, "give --archive-to a table that belongs to no outbox")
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

// prepareArchive runs even if no row is due, so that a mistake does not take a retention period to show.
func (p *pruner) prepareArchive(ctx context.Context) error {
	if p.Archive == nil {
		return nil
	}

	// A dry run finds out whether the archive would work by taking the same steps, and undoing them.
	if p.DryRun {
		tx, err := p.conn.Begin(ctx)
		if err != nil {
			return fmt.Errorf("begin transaction: %w", err)
		}
		defer tx.Rollback(ctx) //nolint:errcheck // A failed rollback closes the connection.
	}

	if err := p.ensureArchive(ctx); err != nil {
		return err
	}

	rows, _ := p.conn.Query(ctx, archiveColumnsSQL, p.outbox.Table.Sanitize(), p.Archive.Sanitize()) // CollectRows returns the error.

	columns, err := pgx.CollectRows(rows, pgx.RowToStructByPos[archiveColumn])
	if err != nil {
		return fmt.Errorf("read columns of %s: %w", p.Archive, err)
	}

	if columns, err = p.extendArchive(ctx, columns); err != nil {
		return err
	}

	var names []string
	for _, column := range columns {
		names = append(names, pg.QuoteIdentifier(column.Name))
	}

	p.archiveColumns = strings.Join(names, ", ")

	return nil
}

// ensureArchive looks the table up first, because even CREATE TABLE IF NOT EXISTS needs CREATE on the schema.
func (p *pruner) ensureArchive(ctx context.Context) error {
	table, err := catalog.ReadTable(ctx, p.conn, *p.Archive)
	if err != nil {
		return err
	}

	server, err := catalog.ReadServer(ctx, p.conn)
	if err != nil {
		return err
	}

	schema := pg.ReadableIdentifier(p.Archive.Schema)
	grant := fmt.Sprintf("GRANT USAGE ON SCHEMA %s TO %s; GRANT INSERT ON %s TO %[2]s",
		schema, pg.ReadableIdentifier(server.Role), catalog.SQLName(*p.Archive))

	if table != nil {
		if table.IsSchemaUsable && table.Allows([]string{"INSERT"}) {
			return nil
		}

		message := fmt.Sprintf("role %s may not insert into archive %s", server.Role, p.Archive)

		return fault.NewOperator(fault.CodeTableArchive, message, rules.AsOwner("%s", grant), nil)
	}

	variant, err := catalog.FindCaseVariant(ctx, p.conn, *p.Archive)
	if err != nil {
		return err
	}

	if variant != nil && strings.EqualFold(variant.Schema, p.Archive.Schema) {
		message := fmt.Sprintf("archive %s does not exist, but differs from %s only in case", p.Archive, catalog.SQLName(*variant))

		return fault.NewUsage(message, "repeat the command with --archive-to "+definition.QuoteShell(catalog.SQLName(*variant)))
	}

	create := p.archiveSQL(createArchiveSQL)
	if _, err = p.conn.Exec(ctx, create); err == nil {
		return nil
	}

	err = fmt.Errorf("create archive %s: %w", p.Archive, err)

	switch pg.SQLState(err) {
	case pgerrcode.InsufficientPrivilege:
		return fault.NewOperator(fault.CodeTableArchive, "", rules.AsOwner("%s; %s", create, grant), err)
	case pgerrcode.InvalidSchemaName:
		return fault.NewOperator(fault.CodeTableArchive, "", rules.AsOwner("CREATE SCHEMA %s; %s; %s", schema, create, grant), err)
	default:
		return err
	}
}

// extendArchive adds the missing columns if this role may, and returns the columns that the archive then has.
func (p *pruner) extendArchive(ctx context.Context, columns []archiveColumn) ([]archiveColumn, error) {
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

	alter := fmt.Sprintf("ALTER TABLE %s %s", catalog.SQLName(*p.Archive), strings.Join(clauses, ", "))
	hint := rules.AsOwner("%s", alter)

	// Such a table cannot hold the events, and may not be meant as their archive at all.
	for _, name := range p.outbox.MappedColumns() {
		if slices.Contains(missing, name) {
			message := fmt.Sprintf("archive %s has no column %s, which is part of each event", p.Archive, name)

			return nil, fault.NewOperator(fault.CodeTableArchive, message, hint, nil)
		}
	}

	_, err := p.conn.Exec(ctx, alter)
	if err == nil {
		return columns, nil
	}
	if pg.SQLState(err) != pgerrcode.InsufficientPrivilege {
		return nil, fmt.Errorf("add columns to archive %s: %w", p.Archive, err)
	}

	if p.Log != nil {
		p.Log.Warn("columns are not archived", "code", fault.CodeTableArchive, "columns", strings.Join(missing, ","), "hint", hint)
	}

	return slices.DeleteFunc(columns, func(column archiveColumn) bool { return column.IsMissing }), nil
}

// archiveSQL is [outboxtable.Table.SQL] with the additional placeholders {archive} and {columns}.
// Statements name every column, because an existing archive may order them differently.
func (p *pruner) archiveSQL(statement string, pairs ...string) string {
	return p.table.SQL(statement, append(pairs, "{archive}", p.Archive.Sanitize(), "{columns}", p.archiveColumns)...)
}
