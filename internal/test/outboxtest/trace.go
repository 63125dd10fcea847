package outboxtest

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Hooks observe the statements of a connection, and of those that are opened from it. Either may be nil.
type Hooks struct {
	// Before is called before a statement is sent.
	Before func(sql string)

	// After is called with the number of rows that a statement has returned or changed.
	After func(sql string, rows int64)
}

// ConnectWith is like [Fixture.Connect] for a connection that calls hooks.
func (f *Fixture) ConnectWith(hooks Hooks) *pg.Conn {
	f.tb.Helper()

	conn, err := f.Conn.Another(f.Context(), func(connConfig *pgx.ConnConfig) error {
		connConfig.Tracer = tracer{hooks}

		return nil
	})
	f.must(err)
	f.tb.Cleanup(func() { _ = conn.Close(f.tb.Context()) })

	return conn
}

type tracer struct{ hooks Hooks }

// sqlKey is how pgx lets a tracer connect the end of a statement with its start.
type sqlKey struct{}

func (t tracer) TraceQueryStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	if t.hooks.Before != nil {
		t.hooks.Before(data.SQL)
	}

	return context.WithValue(ctx, sqlKey{}, data.SQL)
}

func (t tracer) TraceQueryEnd(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryEndData) {
	if sql, ok := ctx.Value(sqlKey{}).(string); ok && t.hooks.After != nil {
		t.hooks.After(sql, data.CommandTag.RowsAffected())
	}
}
