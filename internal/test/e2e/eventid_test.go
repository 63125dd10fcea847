package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const createSerialTableSQL = `
	CREATE TABLE outbox (
		event_id          bigserial PRIMARY KEY,
		aggregate_type    text,
		aggregate_id      text,
		aggregate_version bigint,
		event_type        text,
		payload           jsonb
	)`

// qualifiedIDs returns the message IDs without their positions.
func qualifiedIDs(messages []testenv.Message) []string {
	ids := make([]string, len(messages))
	for i, m := range messages {
		ids[i], _, _ = strings.Cut(m.Header.Get(nats.MsgIdHdr), "~")
	}

	return ids
}

// expectSerialIDs checks that exactly the events with these serial IDs were published, in this order.
func (o *outbox) expectSerialIDs(ids ...int) {
	o.tb.Helper()

	var want []string
	for _, id := range ids {
		want = append(want, fmt.Sprintf("%s/%d", o.slot, id))
	}

	o.waitConfirmed()
	if got := qualifiedIDs(o.published()); !slices.Equal(got, want) {
		o.tb.Fatalf("stream holds %q, want %q", got, want)
	}
}

//test:slow
func TestEventsArriveAfterRestartIdentity(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	o.startStreaming()
	o.insert("before", 3)
	o.expectSerialIDs(1, 2, 3)

	o.exec("TRUNCATE outbox RESTART IDENTITY")
	o.insert("after", 4)
	o.expectSerialIDs(1, 2, 3, 1, 2, 3, 4)
}

//test:slow
func TestEventsOfARecreatedDatabaseArrive(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	f := o.startStreaming()
	o.insert("before", 5)
	o.expectSerialIDs(1, 2, 3, 4, 5)
	f.stop()

	o.dropSlot()
	database := testenv.DatabaseName(t, o.databaseURL)
	testenv.Exec(t, testenv.Postgres(t).URL("postgres"), "DROP DATABASE "+database+" WITH (FORCE)", "CREATE DATABASE "+database)

	o.exec(createSerialTableSQL)
	o.run("setup").WaitExit(exitOK, testenv.Timeout)
	o.startStreaming()
	o.insert("after", 7)
	o.expectSerialIDs(1, 2, 3, 4, 5, 1, 2, 3, 4, 5, 6, 7)
}

//test:slow
func TestForwardingRequiresAUniqueEventID(t *testing.T) {
	t.Parallel()

	const createIndex = "CREATE UNIQUE INDEX CONCURRENTLY ON public.outbox (event_id)"

	o := newOutbox(t, testenv.SharedNATS(t))
	o.exec("ALTER TABLE outbox DROP CONSTRAINT outbox_event_id_key")
	o.insert("a", 3)

	expectError(t, o.run("check"), exitOperator, "no unique index", "CREATE UNIQUE INDEX")
	o.start().expectFailed("no unique index", "CREATE UNIQUE INDEX")

	o.exec(createIndex)
	o.startStreaming()
	o.expectAll()
}
