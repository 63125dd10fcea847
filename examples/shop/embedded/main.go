// Command embedded writes, forwards and handles events in one process. Any number of instances may
// run: each order gets exactly one invoice, even if an instance is killed.
package main

import (
	"context"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"golang.org/x/sync/errgroup"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/outbox"
	"github.com/outbox-cdc/outbox-cdc/relay"
)

// The lock lets instances start together. order_id is not unique, so that a duplicate would show.
const createTablesSQL = `
SELECT pg_advisory_xact_lock(1);
CREATE TABLE IF NOT EXISTS shop_orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY);
CREATE TABLE IF NOT EXISTS shop_invoices (order_id bigint NOT NULL)`

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	cfg := relay.Config{DatabaseURL: os.Getenv("DATABASE_URL"), NATSURL: os.Getenv("NATS_URL")}
	check(relay.Setup(ctx, cfg))

	pool := must(pgxpool.New(ctx, cfg.DatabaseURL))
	check(inbox.Migrate(ctx, pool))
	must(pool.Exec(ctx, createTablesSQL))

	nc := must(nats.Connect(cfg.NATSURL, nats.MaxReconnects(-1)))
	js := must(jetstream.New(nc))
	consumer := must(inbox.New(pool, js, bookInvoice, inbox.Config{Name: "shop", AckWait: 5 * time.Second}))

	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return relay.Run(ctx, cfg) })
	group.Go(func() error { return consumer.Run(ctx) })

	for ctx.Err() == nil {
		if err := pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return placeOrder(ctx, tx) }); err != nil {
			log.Print("place order: ", err)
		}

		time.Sleep(100 * time.Millisecond)
	}

	check(group.Wait())
}

// placeOrder commits the order and its event together.
func placeOrder(ctx context.Context, tx pgx.Tx) error {
	var id string
	if err := tx.QueryRow(ctx, "INSERT INTO shop_orders DEFAULT VALUES RETURNING id::text").Scan(&id); err != nil {
		return err
	}

	_, err := outbox.Append(ctx, tx, outbox.Event{AggregateType: "order", AggregateID: id, Type: "OrderPlaced"})
	return err
}

// bookInvoice runs in the transaction that records the event as handled.
func bookInvoice(ctx context.Context, tx pgx.Tx, event inbox.Event) error {
	log.Print("booking an invoice for order ", event.AggregateID)

	_, err := tx.Exec(ctx, "INSERT INTO shop_invoices (order_id) VALUES ($1)", event.AggregateID)
	return err
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
