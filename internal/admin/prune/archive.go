package prune

import (
	"context"
	"fmt"
)

const (
	createArchiveSQL = `CREATE TABLE IF NOT EXISTS {archive} (LIKE {outbox})`

	// archiveColumnsSQL lists the outbox's columns, except those that the archive generates.
	archiveColumnsSQL = `
		SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum)
		FROM pg_attribute
		WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped
		  AND attname NOT IN (SELECT attname FROM pg_attribute WHERE attrelid = $2::text::regclass AND attgenerated <> '')`
)

func (p *pruner) prepareArchive(ctx context.Context) error {
	if p.Archive == nil || p.archiveColumns != "" {
		return nil
	}

	if _, err := p.conn.Exec(ctx, p.archiveSQL(createArchiveSQL)); err != nil {
		return fmt.Errorf("create archive: %w", err)
	}

	err := p.conn.QueryRow(ctx, archiveColumnsSQL, p.own.outbox.Table.Sanitize(), p.Archive.Sanitize()).Scan(&p.archiveColumns)
	if err != nil {
		return fmt.Errorf("read columns of %s: %w", p.own.outbox.Table, err)
	}

	return nil
}

// archiveSQL is [outboxtable.Table.SQL] with the additional placeholders {archive} and {columns}.
// Statements name every column, because an existing archive may order them differently.
func (p *pruner) archiveSQL(statement string, pairs ...string) string {
	return p.own.table.SQL(statement, append(pairs, "{archive}", p.Archive.Sanitize(), "{columns}", p.archiveColumns)...)
}
