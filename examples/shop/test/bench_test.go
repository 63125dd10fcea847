package test

import (
	"context"
	"fmt"
	"strconv"
	"testing"

	"github.com/google/uuid"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/outbox"
)

// benchPayload is an order of about 300 bytes.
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
	aggregateID := uuid.NewString()

	events := make([]outbox.Event, n)
	for i := range events {
		events[i] = outbox.Event{
			AggregateType:    "order",
			AggregateID:      aggregateID,
			AggregateVersion: int64(i + 1),
			Type:             "OrderPlaced",
			Headers:          map[string]string{"tenant": "acme"},
			Traceparent:      traceparent,
			Payload: benchPayload{
				OrderID:  int64(i),
				Customer: "Ada Lovelace",
				Lines:    []benchLine{{"A-1", 2, "9.90"}, {"B-22", 1, "199.00"}, {"C-333", 12, "0.99"}},
				Note:     `leave it at the door, please; the bell is "broken"`,
				Total:    "230.68",
			},
		}
	}

	return events
}

func appendAll(ctx context.Context, tx pgx.Tx, events []outbox.Event) error {
	_, err := outbox.Append(ctx, tx, events...)
	return err
}

const insertOneSQL = `
INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload, headers, traceparent)
VALUES ($1, $2, $3, $4, $5, $6, $7)`

// insertEach is the baseline: what a program would do without this package.
func insertEach(ctx context.Context, tx pgx.Tx, events []outbox.Event) error {
	for _, e := range events {
		_, err := tx.Exec(ctx, insertOneSQL,
			e.AggregateType, e.AggregateID, e.AggregateVersion, e.Type, e.Payload, e.Headers, e.Traceparent)
		if err != nil {
			return err
		}
	}

	return nil
}

// BenchmarkAppend commits transactions of 1, 10 and 1,000 events.
func BenchmarkAppend(b *testing.B) {
	ctx := b.Context()
	conn := testenv.Connect(b, newDatabase(b, defaultTable))

	writers := []struct {
		name  string
		write func(context.Context, pgx.Tx, []outbox.Event) error
	}{
		{"Append", appendAll},
		{"INSERT", insertEach},
	}

	for _, n := range []int{1, 10, 1000} {
		for _, writer := range writers {
			b.Run(fmt.Sprintf("events=%d/%s", n, writer.name), func(b *testing.B) {
				_, err := conn.Exec(ctx, "TRUNCATE outbox")
				must(b, err)

				for b.Loop() {
					err := pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error { return writer.write(ctx, tx, benchEvents(n)) })
					must(b, err)
				}

				b.ReportMetric(float64(b.N*n)/b.Elapsed().Seconds(), "events/s")
			})
		}
	}
}

// BenchmarkInsertCost measures what an event costs its producer when that is highest: after a checkpoint, when the
// first change of each page writes the whole page to the WAL.
func BenchmarkInsertCost(b *testing.B) {
	const (
		fillSQL = `
			INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type, payload)
			SELECT %s, 'order', n, 'OrderPlaced', '{}' FROM generate_series(1000001, 2000000) n`

		// These IDs are in order, and older than any that is made now.
		orderedID = "lpad(to_hex(n), 32, '0')::uuid"
		randomID  = "gen_random_uuid()"

		appendSQL = `SELECT outbox_append('order', $1, 'OrderPlaced', $2, event_id => %s)`
		inserts   = 3000
	)

	for _, ids := range []struct{ name, existing, appended string }{
		{"default", orderedID, "NULL"},
		{"random", randomID, randomID},
	} {
		b.Run("ids="+ids.name, func(b *testing.B) {
			ctx := b.Context()
			conn := testenv.Connect(b, newDatabase(b, defaultTable))

			for _, sql := range []string{fmt.Sprintf(fillSQL, ids.existing), "VACUUM outbox", "CHECKPOINT"} {
				_, err := conn.Exec(ctx, sql)
				must(b, err)
			}

			var start, walBytes float64

			const positionSQL = "SELECT pg_current_wal_insert_lsn() - '0/0' - $1"
			must(b, conn.QueryRow(ctx, positionSQL, 0).Scan(&start))

			payload := benchEvents(1)[0].Payload
			count := 0

			for b.Loop() {
				for range inserts {
					count++

					_, err := conn.Exec(ctx, fmt.Sprintf(appendSQL, ids.appended), strconv.Itoa(2000000+count), payload)
					must(b, err)
				}
			}

			must(b, conn.QueryRow(ctx, positionSQL, start).Scan(&walBytes))

			b.ReportMetric(walBytes/float64(count), "WAL-B/insert")
			b.ReportMetric(float64(b.Elapsed().Microseconds())/float64(count), "µs/insert")
		})
	}
}
