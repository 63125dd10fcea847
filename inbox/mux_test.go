package inbox_test

import (
	"context"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/inbox/inboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

type orderPlaced struct{ Cents int64 }

func newBillingMux() *inbox.Mux {
	mux := inbox.NewMux()
	inbox.On(mux, "OrderPlaced", func(ctx context.Context, tx pgx.Tx, event inbox.Event, order orderPlaced) error {
		_, err := tx.Exec(ctx, "INSERT INTO invoice (order_id, cents) VALUES ($1, $2)", event.AggregateID, order.Cents)
		return err
	})

	return mux
}

func TestTypedHandlersReceiveTheirPayload(t *testing.T) {
	t.Parallel()

	url := testenv.Postgres(t).NewDatabase(t)
	testenv.Exec(t, url, "CREATE TABLE invoice (order_id text, cents bigint)")
	mux := newBillingMux()

	event := inboxtest.Event(t, "OrderPlaced", "42", orderPlaced{Cents: 1299})
	tx, err := inboxtest.Handle(t, testenv.Connect(t, url), mux.Handle, event)
	if err != nil {
		t.Fatal(err)
	}

	var cents int64
	err = tx.QueryRow(t.Context(), "SELECT cents FROM invoice WHERE order_id = '42'").Scan(&cents)
	if err != nil || cents != 1299 {
		t.Errorf("got %d cents, %v; want 1299", cents, err)
	}

	if err := mux.Handle(t.Context(), tx, inbox.Event{Type: "OrderPlaced", AggregateID: "43"}); err != nil {
		t.Errorf("NULL payload: %v", err)
	}
}

func TestMuxRejectsUnknownTypesAndMalformedPayloads(t *testing.T) {
	tests := map[string]inbox.Event{
		"read payload of OrderPlaced":            {Type: "OrderPlaced", Payload: []byte("{")},
		`event type "OrderEaten" has no handler`: {Type: "OrderEaten"},
	}

	for want, event := range tests {
		err := newBillingMux().Handle(t.Context(), nil, event)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}

func TestDefaultHandlerReceivesOnlyUnknownTypes(t *testing.T) {
	mux := newBillingMux()
	mux.Default = inbox.Ignore

	if err := mux.Handle(t.Context(), nil, inbox.Event{Type: "OrderEaten"}); err != nil {
		t.Errorf("unknown type: %v", err)
	}
	if err := mux.Handle(t.Context(), nil, inbox.Event{Type: "OrderPlaced", Payload: []byte("{")}); err == nil {
		t.Error("a malformed payload of a known type was ignored")
	}
}
