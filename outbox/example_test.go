package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/outbox"
)

// This program stores an order and its event atomically.
func Example() {
	ctx := context.Background()

	conn, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close(ctx)

	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "INSERT INTO orders (id, cents) VALUES (42, 450)"); err != nil {
			return err
		}

		_, err := outbox.Append(ctx, tx, outbox.Event{
			AggregateType: "order",
			AggregateID:   "42",
			Type:          "OrderPlaced",
			Payload:       map[string]int{"cents": 450},
		})
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
}

func ExampleAppend_invalidEvent() {
	var tx pgx.Tx // An invalid event is rejected before the transaction is used.

	_, err := outbox.Append(context.Background(), tx, outbox.Event{AggregateType: "order", Type: "OrderPlaced"})
	if errors.Is(err, outbox.ErrInvalidEvent) {
		fmt.Println(err)
	}

	// Output: append event 0 ("OrderPlaced" of "order"/""): invalid event: AggregateID is empty
}
