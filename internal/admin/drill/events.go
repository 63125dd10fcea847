package drill

import (
	"context"
	"encoding/json"
	"math/rand/v2"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// event is the payload that the drill writes to its temporary outbox and reads back from the stream.
// Events are numbered from 1, so the reader can tell whether any is lost, repeated or out of order.
type event struct {
	Number int64 `json:"number"`

	// WrittenAt is in Unix microseconds, by the clock of this process.
	WrittenAt int64 `json:"written_at"`
}

const (
	reconnectInterval = 300 * time.Millisecond
	insertTimeout     = 5 * time.Second

	// A short heartbeat keeps a lost consumer from looking like a stalled forwarder.
	consumerHeartbeat = time.Second
)

// An event's number is its aggregate version, which is unique. No number is therefore used twice,
// even if the response to a commit is lost.
const (
	insertEventsSQL = `
		INSERT INTO %s.outbox (aggregate_type, aggregate_id, event_type, aggregate_version, payload)
		SELECT 'drill', 'drill', 'written', n, jsonb_build_object('number', n, 'written_at', $3::bigint)
		FROM generate_series($1::bigint, $2::bigint) AS n`

	highestEventSQL = `SELECT coalesce(max(aggregate_version), 0) FROM %s.outbox`
)

// writeEvents commits numbered events until ctx is canceled, and reconnects after every error.
func (d *drill) writeEvents(ctx context.Context) {
	for d.writeSession(ctx) != nil {
		if !sleep(ctx, reconnectInterval) {
			return
		}
	}
}

// writeSession writes events on one connection, continuing after the highest number that was committed.
// It returns nil if ctx is canceled between two transactions.
func (d *drill) writeSession(ctx context.Context) error {
	conn, err := d.sandbox.connect(ctx, pg.AsProducer)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close(ctx) }()

	var stored int64
	if err := conn.QueryRow(ctx, d.sandbox.sql(highestEventSQL)).Scan(&stored); err != nil {
		return err
	}

	if lost := d.written.Load() - stored; lost > 0 {
		d.timeline.addf("PostgreSQL has lost %d committed events, as after a failover to an asynchronous standby", lost)
	} else {
		d.written.Store(stored)
	}

	// A transaction contains up to a tenth of a second's worth of events.
	maxCount := 1 + int64(d.cfg.Rate/10)

	due := time.Now()
	for sleep(ctx, time.Until(due)) {
		count := 1 + rand.Int64N(maxCount) //nolint:gosec // The size need not be unpredictable.
		if err := d.insertEvents(ctx, conn, count); err != nil {
			return err
		}

		due = due.Add(d.timeToWrite(count))
	}

	return nil
}

func (d *drill) insertEvents(ctx context.Context, conn *pg.Conn, count int64) error {
	ctx, cancel := context.WithTimeout(ctx, insertTimeout)
	defer cancel()

	first := d.written.Load() + 1
	last := first + count - 1

	if _, err := conn.Exec(ctx, d.sandbox.sql(insertEventsSQL), first, last, time.Now().UnixMicro()); err != nil {
		return err
	}

	d.written.Store(last)

	return nil
}

// timeToWrite returns how long a number of events takes at the configured rate.
func (d *drill) timeToWrite(events int64) time.Duration {
	return time.Duration(float64(events) / d.cfg.Rate * float64(time.Second))
}

// consumeEvents passes the stream to the recorder until the caller stops it. An ordered consumer
// recreates itself after an outage.
func (d *drill) consumeEvents(ctx context.Context) (jetstream.ConsumeContext, error) {
	var consumer jetstream.Consumer

	err := d.sandbox.nats.Do(ctx, "read stream "+d.sandbox.name, func(ctx context.Context, js jetstream.JetStream) (err error) {
		consumer, err = js.OrderedConsumer(ctx, d.sandbox.name, jetstream.OrderedConsumerConfig{})

		return err
	})
	if err != nil {
		return nil, err
	}

	record := func(message jetstream.Msg) {
		var e event
		if err := json.Unmarshal(message.Data(), &e); err != nil {
			return // The message is from another publisher.
		}

		d.recorder.add(e)
	}

	return consumer.Consume(record, jetstream.PullHeartbeat(consumerHeartbeat))
}
