package inboxtest_test

import (
	"context"
	"os"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/inbox/inboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestPoolMayBeClosedBeforeTheCleanup(t *testing.T) {
	databaseURL := testenv.Postgres(t).NewDatabase(t)
	testenv.Exec(t, databaseURL, "CREATE TABLE invoice (order_id text)")

	book := func(ctx context.Context, tx pgx.Tx, event inbox.Event) error {
		_, err := tx.Exec(ctx, "INSERT INTO invoice VALUES ($1)", event.AggregateID)
		return err
	}

	t.Run("handler", func(t *testing.T) {
		pool, err := pgxpool.New(t.Context(), databaseURL)
		if err != nil {
			t.Fatal(err)
		}

		tx, err := inboxtest.Handle(t, pool, book, inboxtest.Event(t, "OrderPlaced", "42", nil))
		if err != nil {
			t.Fatal(err)
		}

		if acquired := pool.Stat().AcquiredConns(); acquired > 0 {
			t.Fatalf("closing the pool would wait for %d connections", acquired)
		}
		pool.Close()

		var orderID string
		if err := tx.QueryRow(t.Context(), "TABLE invoice").Scan(&orderID); err != nil || orderID != "42" {
			t.Errorf("the transaction has order %q (%v), want 42", orderID, err)
		}
	})

	if rows := testenv.Query(t, databaseURL, "TABLE invoice"); len(rows) > 0 {
		t.Errorf("the handler's writes were committed: %v", rows)
	}
}
