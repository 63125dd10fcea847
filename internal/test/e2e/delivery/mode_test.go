package delivery

import (
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Poison events and repeated IDs must not interrupt batches: nothing is sent twice, and the dead
// letters share a few transactions. Another subscriber's replies must not disturb them either.
func TestBatchesSpanPoisonAndRepeatedIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Every tenth event reuses the ID of a row that has just been deleted.
	const insert = `
		DO $$ BEGIN
			FOR i IN 1..2000 LOOP
				DELETE FROM outbox WHERE i % 10 = 0 AND event_id = md5((i - 9)::text)::uuid;

				INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type, topic)
				VALUES (md5((CASE WHEN i % 10 = 0 THEN i - 9 ELSE i END)::text)::uuid, 'order', i::text, 'placed',
				        CASE WHEN i % 10 = 5 THEN 'elsewhere' END);
			END LOOP;
		END $$`
	const selectPublished = "SELECT md5(i::text)::uuid::text FROM generate_series(1, 2000) i WHERE i % 5 <> 0 ORDER BY i"

	for _, mode := range []sink.Mode{sink.ModeFastBatch, sink.ModeAtomicBatch, sink.ModeSingle} {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(e2e.OnlyMode(mode))
			o.Exec(insert)
			o.Answer(o.Stream+".>", func(int64) []byte { return []byte("{}") })

			f := o.StartStreaming("--ack-timeout", "30s")
			o.WaitConfirmed()

			o.ExpectStored(o.Query(selectPublished)...)
			o.ExpectValue("200", "SELECT count(*) FROM outbox_cdc.outbox_dead_letter")
			o.ExpectValue("t", "SELECT count(DISTINCT xmin::text) < 50 FROM outbox_cdc.outbox_dead_letter")
			f.WaitMetric("outbox_cdc_events_deduplicated_total", 200)
			f.WaitMetric("outbox_cdc_publish_retries_total", 0)
			o.ExpectMode(mode)
		})
	}
}

// Another publisher has used some of the message IDs, so only the stream knows the duplicates.
func TestDuplicatesOfAnotherPublisherGetReceipts(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, mode := range []sink.Mode{sink.ModeFastBatch, sink.ModeAtomicBatch} {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(e2e.OnlyMode(mode))
			o.InsertTx("a", 300)

			js := testenv.JetStream(t, o.NATSURL)
			for _, id := range o.Query("SELECT event_id::text FROM outbox WHERE id <= 150 OR id % 50 = 0") {
				if _, err := js.Publish(t.Context(), o.Stream+".foreign", nil, jetstream.WithMsgID(id)); err != nil {
					t.Fatal(err)
				}
			}

			f := o.StartStreaming()
			o.Run("wait").WaitExit(0, 2*testenv.Timeout)
			o.ExpectStored(o.Query("SELECT event_id::text FROM outbox WHERE id > 150 AND id % 50 <> 0 ORDER BY id")...)

			if strings.Contains(f.Stderr(), "rolled back") {
				t.Error("a skipped duplicate was mistaken for a rollback")
			}
		})
	}
}
