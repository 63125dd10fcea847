package e2e

import (
	"slices"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestOrphansAreAnIncidentAndHideNoRow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	serial := []func(*outbox){withTable(createSerialTableSQL)}

	for name, test := range map[string]struct {
		options []func(*outbox)

		// writesEarly means that the new primary gets rows before the forwarder has reconnected.
		writesEarly bool
	}{
		"UUIDs":                         {writesEarly: true},
		"sequence, rows before restart": {options: serial, writesEarly: true},
		"sequence, rows after restart":  {options: serial},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			p := newPair(t, testenv.SharedNATS(t), test.options...)
			f := p.startStreaming()
			p.insertTx("kept", 3)
			p.deliverAll()

			// A sequence logs 32 values ahead, so it takes more events than that to have an ID reissued.
			var orphans []string

			p.failOverLagging(func() {
				p.insertTx("orphaned", 80)
				p.deliverAll()
				orphans = p.idsOf("orphaned")
				f.Signal(syscall.SIGSTOP)
			})

			if test.writesEarly {
				p.insertTx("new", 20)
			}

			f.Signal(syscall.SIGCONT)
			f.waitLog("the stream contains events that this server lost in a failover")

			if !test.writesEarly {
				p.insertTx("new", 20)
			}

			p.deliverAll()

			reissued := keepOnly(p.idsOf("new"), orphans)
			if isSerial := test.options != nil; isSerial != (len(reissued) == 20) {
				t.Fatalf("%d IDs were reissued", len(reissued))
			}

			expectIDs(t, p.publishedIDs(), slices.Concat(p.idsOf("kept"), orphans, p.idsOf("new")))
			p.expectIncident(f, "orphaned", orphans)

			// The incident is stored, so it outlives the process.
			f.stop()
			f = p.startStreaming()
			p.expectIncident(f, "orphaned", orphans)
			p.acceptIncident(f, "orphaned")
		})
	}
}

// A leader whose receipt is delayed must not store it on the new primary, which does not have the rows.
func TestLateReceiptCannotCoverReissuedIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newPair(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	f := p.startStreaming()
	p.insertTx("kept", 3)
	p.deliverAll()

	var orphans []string

	p.failOverLagging(func() {
		p.begin("LOCK outbox_cdc.outbox_receipt IN SHARE MODE")
		p.insertTx("orphaned", 80)
		p.waitStored(83)
		orphans = p.idsOf("orphaned")
		f.Signal(syscall.SIGSTOP)
	})

	p.insertTx("new", 20)
	f.Signal(syscall.SIGCONT)

	p.waitStored(103)
	p.deliverAll()
	expectIDs(t, p.publishedIDs(), slices.Concat(p.idsOf("kept"), orphans, p.idsOf("new")))
	p.expectIncident(f, "orphaned", orphans)
}

func TestLostEventsAreAnIncidentUntilAccepted(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Each case leaves no forwarder running, and returns the events that have neither a message nor a row.
	for name, lose := range map[string]func(*outbox, *testenv.NATSServer) []string{
		"pruned before a rollback": func(o *outbox, server *testenv.NATSServer) []string {
			snapshot := testenv.SnapshotStores(o.tb, server)
			o.deliverAndStop("lost", 3)
			lost := o.idsOf("lost")

			o.expectPrune(pruned{Deleted: 5})
			snapshot.PowerFailure()

			return lost
		},
		"deleted while queued": func(o *outbox, _ *testenv.NATSServer) []string {
			o.insert("lost", 3)
			o.insert("recovered", 2)
			lost := o.idsOf("lost")

			o.dropSlot()
			o.expectRecover(recovered{Queued: 5})
			o.exec("DELETE FROM outbox WHERE aggregate_id = 'lost'")

			return lost
		},
		"deleted from a reported gap": func(o *outbox, _ *testenv.NATSServer) []string {
			skipByAdvancingSlot(o)
			lost := o.query("SELECT event_id::text FROM outbox WHERE aggregate_id = 'skipped' ORDER BY id")

			f := o.startStreaming("--recover=false")
			o.waitVerdict("missing", exitOperator)
			f.stop()
			o.exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")

			return lost
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t)
			o := newOutbox(t, server.URL())
			o.deliverAndStop("before", 2)
			lost := lose(o, server)

			f := o.startStreaming()
			o.expectIncident(f, "lost", lost)

			// Delivery continues.
			id := o.insertEvent("after", "{}")
			o.deliverAllButLost()

			if published := o.publishedIDs(); published[len(published)-1] != id {
				t.Errorf("stream holds %s, want it to end with %s", summary(published), id)
			}

			o.acceptIncident(f, "lost")
		})
	}
}

func TestRefillMissesOnlyRowsThatWereNotPruned(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("pruned", 3)
	o.expectPrune(pruned{Deleted: 3})

	o.deliverAndStop("deleted", 2)
	deleted := o.idsOf("deleted")
	o.exec("DELETE FROM outbox")

	o.deliverAndStop("kept", 2)
	o.recreateStream(shortWindow)
	o.succeed("recover")

	f := o.startStreaming()
	o.deliverAllButLost()
	o.expectAll()
	o.expectIncident(f, "lost", deleted)
}

func TestAcceptNeverGivesUpQueuedOrUnseenRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("deleted", 2)
	delivered := o.rows()
	o.exec("DELETE FROM outbox")

	// Replacing the slot opens an incident without IDs, and leaves the new rows queued.
	o.insert("queued", 3)
	o.dropSlot()
	o.expectRecover(recovered{Queued: 3})

	got := documentOf[incidentReport](o, exitOperator, "status").Incidents
	if len(got) != 1 || got[0].Kind != "lost" || got[0].Events != 1 || len(got[0].EventIDs) != 0 {
		t.Fatalf("status reports the incidents %+v, want one without IDs", got)
	}

	// No audit has reported these rows, so the operator cannot have meant them.
	skipByAdvancingSlot(o)

	o.accept("lost")
	if damage := o.damage(); len(damage) > 0 {
		t.Fatalf("accept lists %+v, want nothing", damage)
	}

	o.startStreaming()
	o.deliverAllButLost()
	o.expectStored(slices.Concat(delivered, o.idsOf("queued"), o.idsOf("skipped"))...)

	// The moved slot is another interruption.
	o.waitVerdict("incident", exitOperator)
}
