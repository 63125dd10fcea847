package inboxtest_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/inbox/inboxtest"
)

// This handler does not use its transaction, so it is called directly. Pass one that does to Handle.
func ExampleEvent() {
	t := &testing.T{} // In a test, use its own t.

	type OrderPlaced struct{ Cents int }

	mux := inbox.NewMux()
	inbox.On(mux, "OrderPlaced", func(_ context.Context, _ pgx.Tx, event inbox.Event, order OrderPlaced) error {
		fmt.Printf("order %s: %d cents\n", event.AggregateID, order.Cents)
		return nil
	})

	event := inboxtest.Event(t, "OrderPlaced", "42", OrderPlaced{Cents: 450})
	if err := mux.Handle(context.Background(), nil, event); err != nil {
		t.Fatal(err)
	}

	// Output: order 42: 450 cents
}
