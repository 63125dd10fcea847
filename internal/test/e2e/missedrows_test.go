package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestNewerEventsWaitForAFreeSlot(t *testing.T) {
	t.Parallel()

	const takeFreeSlotsSQL = `
		SELECT pg_create_physical_replication_slot('other' || n)
		FROM generate_series(1, current_setting('max_replication_slots')::int - 1) n`

	o := newOutboxOn(t, testenv.CopyPostgres(t, map[string]string{"max_replication_slots": "3"}), testenv.SharedNATS(t))
	o.deliverAndStop("before", 2)

	skipByAdvancingSlot(o)
	o.insert("after", 2)
	o.exec(takeFreeSlotsSQL)

	o.start().waitFailed()
	o.waitVerdict("server-slots", exitOperator)
	o.expectStored(o.idsOf("before")...)

	o.exec("SELECT pg_drop_replication_slot('other1')")
	o.deliverAll()
	o.expectAll()
}

func TestNewerEventsWaitForTheSearch(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("before", 2)

	skipByAdvancingSlot(o)
	o.insert("after", 2)

	// The search waits for the lock that a repair takes.
	repair := o.connect()
	execInSession(t, repair, "SELECT pg_advisory_lock(hashtext('outbox-cdc recover'), hashtext($1::text))", o.slot)

	o.startStreaming()
	o.expectValue("true", "SELECT coalesce(leader ->> 'is_searching', '') FROM outbox_cdc.outbox_source")
	o.waitVerdict("auditing", exitOK)
	o.expectStored(o.idsOf("before")...)

	execInSession(t, repair, "SELECT pg_advisory_unlock_all()")
	o.deliverAll()
	o.expectAll()
}

// The search fails where the leader will. That must not keep the leader from publishing what the slot can deliver.
func TestMissedRowsPrecedeAnUndecodableRow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), inEncoding("WIN1252"))
	o.deliverAndStop("before", 2)

	skipByAdvancingSlot(o)
	o.insert("decodable", 2)
	deliverable := o.rows()

	o.insertUnconvertible()

	o.expectUndecodable(o.start())
	o.expectStored(deliverable...)
}
