package setup_test

import (
	"context"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// beforeQuery is a pgx.QueryTracer that is called with each statement before it is sent.
type beforeQuery func(sql string)

func (f beforeQuery) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	f(query.SQL)
	return ctx
}

func (beforeQuery) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func TestRowsWrittenAfterAConcurrentSetupNeedNoBackfill(t *testing.T) {
	o := setuptest.Empty(t, testenv.Postgres(t))
	o.Exec(catalog.Migrations(o.Outbox).Script())

	overtake := sync.OnceFunc(func() {
		o.MustSetup()
		o.Exec("SELECT outbox_append('order', '1', 'placed')")
	})

	tracer := beforeQuery(func(sql string) {
		if strings.Contains(sql, "EXISTS (SELECT FROM "+o.Table.Sanitize()+")") {
			overtake()
		}
	})

	conn, err := o.Connect().Another(o.Context(), func(config *pgx.ConnConfig) error {
		config.Tracer = tracer

		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(o.Context())

	plan, err := setup.NewPlanner(o.Context(), conn, nil, o.Options)
	if err != nil {
		t.Fatal(err)
	}
	if rows := testenv.Query(t, o.URL, "SELECT aggregate_id FROM outbox"); len(rows) != 1 {
		t.Fatalf("the other setup has written %d rows, want 1", len(rows))
	}

	if err := plan.Apply(o.Context(), func(setup.Action) {}); err != nil {
		t.Error(err)
	}
}
