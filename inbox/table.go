package inbox

import (
	"cmp"
	"context"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Table identifies an inbox table and the tables that accompany it, such as inbox_dead_letter. The
// zero value is public.inbox.
type Table struct {
	// Schema is case-sensitive and must not be quoted. It defaults to "public". The search_path is
	// not consulted.
	Schema string
}

func (t Table) schema() string {
	return cmp.Or(t.Schema, "public")
}

// qualify substitutes the schema in a statement.
func (t Table) qualify(statement string) string {
	return strings.ReplaceAll(statement, "{schema}", pg.QuoteIdentifier(t.schema()))
}

// DB is implemented by *pgxpool.Pool and *pgx.Conn.
type DB interface {
	Begin(ctx context.Context) (pgx.Tx, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}
