// Command orders places orders. An order and its event are written in one transaction,
// so either both are committed or neither is. The program never connects to NATS; outbox-cdc
// publishes the events.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"strconv"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/outbox"
)

const createTablesSQL = `
CREATE TABLE IF NOT EXISTS orders (
	id       bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
	customer text   NOT NULL,
	item     text   NOT NULL,
	cents    bigint NOT NULL);

CREATE TABLE IF NOT EXISTS stock (
	item     text   PRIMARY KEY,
	quantity bigint NOT NULL CHECK (quantity >= 0));

INSERT INTO stock (item, quantity) VALUES ('tea', 1000000), ('umbrella', 0) ON CONFLICT DO NOTHING`

const (
	insertOrderSQL  = "INSERT INTO orders (customer, item, cents) VALUES ($1, $2, $3) RETURNING id"
	reserveStockSQL = "UPDATE stock SET quantity = quantity - 1 WHERE item = $1 AND quantity > 0"
)

// order is also the payload of the event.
type order struct {
	Number   int64  `json:"order"`
	Customer string `json:"customer"`
	Item     string `json:"item"`
	Cents    int64  `json:"cents"`
}

var errSoldOut = errors.New("sold out")

func main() {
	n := flag.Int("n", 1, "number of orders to place; every tenth is for a sold-out item")
	flag.Parse()

	if err := run(context.Background(), *n); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, n int) error {
	conn, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	defer conn.Close(ctx)

	if _, err := conn.Exec(ctx, createTablesSQL); err != nil {
		return fmt.Errorf("create tables: %w", err)
	}

	placed := 0
	for i := 1; i <= n; i++ {
		o := order{Customer: "Ada", Item: "tea", Cents: 450}
		if i%10 == 0 {
			o.Item = "umbrella"
		}

		err := place(ctx, conn, o)
		if errors.Is(err, errSoldOut) {
			continue
		}
		if err != nil {
			return fmt.Errorf("place order: %w", err)
		}
		placed++
	}

	fmt.Printf("placed %d orders, rolled back %d\n", placed, n-placed)

	return nil
}

// place writes an order and its event. An error rolls back both.
func place(ctx context.Context, conn *pgx.Conn, o order) error {
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		err := tx.QueryRow(ctx, insertOrderSQL, o.Customer, o.Item, o.Cents).Scan(&o.Number)
		if err != nil {
			return err
		}

		_, err = outbox.Append(ctx, tx, outbox.Event{
			AggregateType: "order",
			AggregateID:   strconv.FormatInt(o.Number, 10),
			Type:          "OrderPlaced",
			Payload:       o,
		})
		if err != nil {
			return err
		}

		// Checking the stock last demonstrates that a rolled-back event is never published.
		reserved, err := tx.Exec(ctx, reserveStockSQL, o.Item)
		if err != nil {
			return err
		}
		if reserved.RowsAffected() == 0 {
			return errSoldOut
		}

		return nil
	})
}
