// Command billing books one invoice for each order. JetStream may deliver a message more
// than once. Package inbox records the event ID in the same transaction as the invoice, so a
// redelivery has no effect.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
)

// order_id is deliberately not unique, so that the demo would reveal a duplicate invoice.
const createTableSQL = `
CREATE TABLE IF NOT EXISTS invoices (
	id       bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
	order_id bigint NOT NULL,
	customer text   NOT NULL,
	cents    bigint NOT NULL)`

// createTables looks first, because even CREATE TABLE IF NOT EXISTS needs a privilege that the
// role of a service does not have in production.
func createTables(ctx context.Context, pool *pgxpool.Pool) error {
	if err := inbox.Migrate(ctx, pool); err != nil {
		return err
	}

	var exists bool
	if err := pool.QueryRow(ctx, "SELECT to_regclass('invoices') IS NOT NULL").Scan(&exists); err != nil || exists {
		return err
	}

	_, err := pool.Exec(ctx, createTableSQL)

	return err
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	if err := run(ctx); err != nil && !errors.Is(err, context.Canceled) {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	// The pool stays open until the program exits. After inbox.ErrHandlerStuck, Close would wait for the handler.
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}

	if err := createTables(ctx, pool); err != nil {
		return fmt.Errorf("create tables: %w", err)
	}

	nc, err := nats.Connect(os.Getenv("NATS_URL"), nats.MaxReconnects(-1))
	if err != nil {
		return err
	}
	defer nc.Close()

	js, err := jetstream.New(nc)
	if err != nil {
		return err
	}

	mux := inbox.NewMux()
	inbox.On(mux, "OrderPlaced", bookInvoice)

	// A default pool has at least four connections, one of which is needed for dead letters.
	consumer, err := inbox.New(pool, js, mux.Handle, inbox.Config{
		Name:     "billing",
		Subjects: []string{"outbox.order.OrderPlaced"},
		Workers:  3,
	})
	if err != nil {
		return err
	}

	return consumer.Run(ctx)
}

// OrderPlaced is the payload of the event.
type OrderPlaced struct {
	Order    int64
	Customer string
	Cents    int64
}

const insertInvoiceSQL = "INSERT INTO invoices (order_id, customer, cents) VALUES ($1, $2, $3)"

// bookInvoice runs in the transaction that records the event as handled.
func bookInvoice(ctx context.Context, tx pgx.Tx, _ inbox.Event, placed OrderPlaced) error {
	// Another attempt would fail too, so the event is set aside in inbox_dead_letter at once.
	if placed.Order == 0 || placed.Customer == "" {
		return inbox.Permanent(errors.New("the payload has no order or no customer"))
	}

	_, err := tx.Exec(ctx, insertInvoiceSQL, placed.Order, placed.Customer, placed.Cents)
	return err
}
