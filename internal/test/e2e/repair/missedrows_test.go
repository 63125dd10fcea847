package repair

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestNewerEventsWaitForAFreeSlot(t *testing.T) {
	t.Parallel()

	const takeFreeSlotsSQL = `
		SELECT pg_create_physical_replication_slot('other' || n)
		FROM generate_series(1, current_setting('max_replication_slots')::int - 1) n`

	o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, map[string]string{"max_replication_slots": "3"}), testenv.SharedNATS(t))
	o.DeliverAndStop("before", 2)

	e2e.SkipByAdvancingSlot(o)
	o.Insert("after", 2)
	o.Exec(takeFreeSlotsSQL)

	o.Start().WaitFailed()
	o.WaitVerdict("server-slots", e2e.ExitOperator)
	o.ExpectStored(o.IDsOf("before")...)

	o.Exec("SELECT pg_drop_replication_slot('other1')")
	o.DeliverAll()
	o.ExpectAll()
}

func TestNewerEventsWaitForTheSearch(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()
	o.Insert("before", 2)
	o.DeliverAll()

	// The search waits for what seems to be a running repair.
	repair := o.Connect()
	e2e.ExecInSession(t, repair, "SET application_name = 'outbox-cdc recover'")
	e2e.ExecInSession(t, repair, "SELECT pg_advisory_lock(hashtext('outbox-cdc recover'), hashtext($1::text))", o.Slot)

	// The change ends the leader's session, and that failure must not outlast the start of the next one.
	e2e.MissByChangingPublication(o)
	o.Insert("after", 2)

	o.ExpectValue("true", "SELECT coalesce(leader ->> 'is_searching', '') FROM outbox_cdc.outbox_source")
	o.WaitVerdict("auditing", e2e.ExitOK)
	o.ExpectStored(o.IDsOf("before")...)

	e2e.ExecInSession(t, repair, "SELECT pg_advisory_unlock_all()")
	o.DeliverAll()
	o.ExpectAll()
}

func TestSearchNamesTheLimitOfTemporaryFiles(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// The backlog is larger than the memory of the search.
	const backlogSQL = `SELECT outbox_append('order', 'after', 'placed', to_jsonb(repeat('x', 500000))) FROM generate_series(1, 150)`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("before", 2)

	e2e.SkipByAdvancingSlot(o)
	o.Exec(backlogSQL)
	o.SetDatabase("temp_file_limit", "1024")

	o.Start().ExpectFailed("temp_file_limit", "SET temp_file_limit")
}

// The search fails where the leader will. That must not keep the leader from publishing what the slot can deliver.
func TestMissedRowsPrecedeAnUndecodableRow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.InEncoding("WIN1252"))
	o.DeliverAndStop("before", 2)

	e2e.SkipByAdvancingSlot(o)
	o.Insert("decodable", 2)
	deliverable := o.Rows()

	o.InsertUnconvertible()

	expectUndecodable(o, o.Start())
	o.ExpectStored(deliverable...)
}
