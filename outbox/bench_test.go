package outbox_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/google/uuid"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/outbox"
)

// benchPayload is an order of some 300 bytes.
type benchPayload struct {
	OrderID  int64       `json:"orderId"`
	Customer string      `json:"customer"`
	Lines    []benchLine `json:"lines"`
	Note     string      `json:"note"`
	Total    string      `json:"total"`
}

type benchLine struct {
	SKU      string `json:"sku"`
	Quantity int    `json:"quantity"`
	Price    string `json:"price"`
}

func benchEvents(n int) []outbox.Event {
	events := make([]outbox.Event, n)
	aggregate := uuid.NewString()
	for i := range events {
		events[i] = outbox.Event{
			AggregateType: "order", AggregateID: aggregate, AggregateVersion: int64(i + 1), Type: "OrderPlaced",
			Payload: benchPayload{
				OrderID: int64(i), Customer: "Ada Lovelace", Note: "leave it at the door, please; the bell is \"broken\"", Total: "230.68",
				Lines: []benchLine{{"A-1", 2, "9.90"}, {"B-22", 1, "199.00"}, {"C-333", 12, "0.99"}},
			},
			Headers: map[string]string{"tenant": "acme"}, Traceparent: traceparent,
		}
	}
	return events
}

// writers are Append and what a program does without it: one INSERT an event.
var writers = []struct {
	name  string
	write func(ctx context.Context, tx pgx.Tx, events []outbox.Event) error
}{
	{"Append", func(ctx context.Context, tx pgx.Tx, events []outbox.Event) error {
		_, err := outbox.Append(ctx, tx, events...)
		return err
	}},
	{"INSERT", func(ctx context.Context, tx pgx.Tx, events []outbox.Event) error {
		for _, ev := range events {
			if _, err := tx.Exec(ctx, `INSERT INTO outbox
				(aggregate_type, aggregate_id, aggregate_version, event_type, payload, headers, traceparent)
				VALUES ($1, $2, $3, $4, $5, $6, $7)`,
				ev.AggregateType, ev.AggregateID, ev.AggregateVersion, ev.Type, ev.Payload, ev.Headers, ev.Traceparent); err != nil {
				return err
			}
		}
		return nil
	}},
}

// BenchmarkAppend writes and commits transactions of 1, 10 and 1,000 events.
func BenchmarkAppend(b *testing.B) {
	ctx := context.Background()
	url := newOutbox(b, table)
	conn := testenv.Connect(b, url)
	for _, n := range []int{1, 10, 1000} {
		for _, w := range writers {
			b.Run(fmt.Sprintf("events=%d/%s", n, w.name), func(b *testing.B) {
				if _, err := conn.Exec(ctx, "TRUNCATE outbox"); err != nil {
					b.Fatal(err)
				}
				for b.Loop() {
					if err := pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error { return w.write(ctx, tx, benchEvents(n)) }); err != nil {
						b.Fatal(err)
					}
				}
				b.ReportMetric(float64(b.N*n)/b.Elapsed().Seconds(), "events/s")
			})
		}
	}
}
