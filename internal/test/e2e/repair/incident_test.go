package repair

import (
	"slices"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestOrphansAreAnIncidentAndHideNoRow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	serial := []func(*e2e.Outbox){e2e.WithTable(e2e.CreateSerialTableSQL)}

	for name, test := range map[string]struct {
		options []func(*e2e.Outbox)

		// writesEarly means that the new primary gets rows before the forwarder has reconnected.
		writesEarly bool
	}{
		"UUIDs":                         {writesEarly: true},
		"sequence, rows before restart": {options: serial, writesEarly: true},
		"sequence, rows after restart":  {options: serial},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			p := e2e.NewPair(t, testenv.SharedNATS(t), test.options...)
			f := p.StartStreaming()
			p.InsertTx("kept", 3)
			p.DeliverAll()

			// A sequence logs 32 values ahead, so it takes more events than that to have an ID reissued.
			var orphans []string

			p.FailOverLagging(func() {
				p.InsertTx("orphaned", 80)
				p.DeliverAll()
				orphans = p.IDsOf("orphaned")
				f.Signal(syscall.SIGSTOP)
			})

			if test.writesEarly {
				p.InsertTx("new", 20)
			}

			f.Signal(syscall.SIGCONT)
			f.WaitLog("the stream contains events that this server lost in a failover")

			if !test.writesEarly {
				p.InsertTx("new", 20)
			}

			p.DeliverAll()

			reissued := e2e.KeepOnly(p.IDsOf("new"), orphans)
			if isSerial := test.options != nil; isSerial != (len(reissued) == 20) {
				t.Fatalf("%d IDs were reissued", len(reissued))
			}

			e2e.ExpectIDs(t, p.PublishedIDs(), slices.Concat(p.IDsOf("kept"), orphans, p.IDsOf("new")))
			p.ExpectIncident(f, "orphaned", orphans)

			// The incident is stored, so it outlives the process.
			f.Stop()
			f = p.StartStreaming()
			p.ExpectIncident(f, "orphaned", orphans)
			p.AcceptIncident(f, "orphaned")
		})
	}
}

// A leader whose receipt is delayed must not store it on the new primary, which does not have the rows.
func TestLateReceiptCannotCoverReissuedIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	f := p.StartStreaming()
	p.InsertTx("kept", 3)
	p.DeliverAll()

	var orphans []string

	p.FailOverLagging(func() {
		p.Begin("LOCK outbox_cdc.outbox_receipt IN SHARE MODE")
		p.InsertTx("orphaned", 80)
		p.WaitStored(83)
		orphans = p.IDsOf("orphaned")
		f.Signal(syscall.SIGSTOP)
	})

	p.InsertTx("new", 20)
	f.Signal(syscall.SIGCONT)

	p.WaitStored(103)
	p.DeliverAll()
	e2e.ExpectIDs(t, p.PublishedIDs(), slices.Concat(p.IDsOf("kept"), orphans, p.IDsOf("new")))
	p.ExpectIncident(f, "orphaned", orphans)
}

func TestLostEventsAreAnIncidentUntilAccepted(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Each case leaves no forwarder running, and returns the events that have neither a message nor a row.
	for name, lose := range map[string]func(*e2e.Outbox, *testenv.NATSServer) []string{
		"pruned before a rollback": func(o *e2e.Outbox, server *testenv.NATSServer) []string {
			snapshot := testenv.SnapshotStores(o.TB, server)
			o.DeliverAndStop("lost", 3)
			lost := o.IDsOf("lost")

			o.ExpectPrune(e2e.Pruned{Deleted: 5})
			snapshot.PowerFailure()

			return lost
		},
		"deleted while queued": func(o *e2e.Outbox, _ *testenv.NATSServer) []string {
			o.Insert("lost", 3)
			o.Insert("recovered", 2)
			lost := o.IDsOf("lost")

			o.DropSlot()
			o.ExpectRecover(e2e.Recovered{Queued: 5})
			o.Exec("DELETE FROM outbox WHERE aggregate_id = 'lost'")

			return lost
		},
		"deleted from a reported gap": func(o *e2e.Outbox, _ *testenv.NATSServer) []string {
			e2e.SkipByAdvancingSlot(o)
			lost := o.Query("SELECT event_id::text FROM outbox WHERE aggregate_id = 'skipped' ORDER BY id")

			f := o.StartStreaming("--recover=false")
			o.WaitVerdict("missing", e2e.ExitOperator)
			f.Stop()
			o.Exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")

			return lost
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t)
			o := e2e.NewOutbox(t, server.URL())
			o.DeliverAndStop("before", 2)
			lost := lose(o, server)

			f := o.StartStreaming()
			o.ExpectIncident(f, "lost", lost)

			// Delivery continues.
			id := o.InsertEvent("after", "{}")
			o.DeliverAllButLost()

			if published := o.PublishedIDs(); published[len(published)-1] != id {
				t.Errorf("stream holds %s, want it to end with %s", e2e.Summary(published), id)
			}

			o.AcceptIncident(f, "lost")
		})
	}
}

func TestRefillMissesOnlyRowsThatWereNotPruned(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("pruned", 3)
	o.ExpectPrune(e2e.Pruned{Deleted: 3})

	o.DeliverAndStop("deleted", 2)
	deleted := o.IDsOf("deleted")
	o.Exec("DELETE FROM outbox")

	o.DeliverAndStop("kept", 2)
	o.RecreateStream(e2e.ShortWindow)
	o.Succeed("recover")

	f := o.StartStreaming()
	o.DeliverAllButLost()
	o.ExpectAll()
	o.ExpectIncident(f, "lost", deleted)
}

func TestAcceptNeverGivesUpQueuedOrUnseenRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("deleted", 2)
	delivered := o.Rows()
	o.Exec("DELETE FROM outbox")

	// Replacing the slot opens an incident without IDs, and leaves the new rows queued.
	o.Insert("queued", 3)
	o.DropSlot()
	o.ExpectRecover(e2e.Recovered{Queued: 3})

	got := e2e.DocumentOf[e2e.IncidentReport](o, e2e.ExitOperator, "status").Incidents
	if len(got) != 1 || got[0].Kind != "lost" || got[0].Events != 1 || len(got[0].EventIDs) != 0 {
		t.Fatalf("status reports the incidents %+v, want one without IDs", got)
	}

	// No audit has reported these rows, so the operator cannot have meant them.
	e2e.SkipByAdvancingSlot(o)

	o.Accept("lost")
	if damage := o.Damage(); len(damage) > 0 {
		t.Fatalf("accept lists %+v, want nothing", damage)
	}

	o.StartStreaming()
	o.DeliverAllButLost()
	o.ExpectStored(slices.Concat(delivered, o.IDsOf("queued"), o.IDsOf("skipped"))...)

	// The moved slot is another interruption.
	o.WaitVerdict("incident", e2e.ExitOperator)
}
