package repair

import (
	"fmt"
	"regexp"
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const insertIncidentSQL = `
	INSERT INTO outbox_cdc.outbox_receipt (source, kind, state, event_ids)
	SELECT source, 'incident', 'lost', '{a}' FROM outbox_cdc.outbox_source`

func TestRepeatedAcceptOrDiscardLosesNoWaitingRow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, c := range map[string]struct {
		// damage leaves no forwarder running.
		damage func(*e2e.Outbox)

		// item is the kind or cause to accept. Without one, the dead letters are discarded.
		item    string
		output  string
		skipped int
	}{
		"incidents": {
			damage: func(o *e2e.Outbox) { o.Exec(insertIncidentSQL) },
			item:   "lost",
			output: "1 event lost",
		},
		"gap": {
			damage: func(o *e2e.Outbox) {
				e2e.SkipByAdvancingSlot(o)

				f := o.StartStreaming("--recover=false")
				f.WaitLog("events are missing")
				f.Stop()
			},
			item:    "gap",
			output:  "3 events missing",
			skipped: e2e.GapSize,
		},
		"recreated stream": {
			damage:  func(o *e2e.Outbox) { o.RecreateStream(func(*jetstream.StreamConfig) {}) },
			item:    "former-stream",
			output:  "4 events missing",
			skipped: 4,
		},
		"dead letter": {
			damage: func(o *e2e.Outbox) {
				o.InsertEvent("dead", "{}", "elsewhere")
				o.DeliverAndStop("newer", 1)
			},
			output:  "discarded 1 dead letter",
			skipped: 1,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.DeliverAndStop("old", 4)
			c.damage(o)

			command := []string{"dead-letter", "discard", "--all", "--yes"}
			exitRepeated := e2e.ExitOK

			if c.item != "" {
				command = []string{"accept", o.DamageOf(c.item).ID}
				exitRepeated = e2e.ExitUsage
			}

			// The damage is also accepted while rows are waiting for a lost slot.
			o.Insert("earlier", 2)
			o.DropSlot()
			o.ExpectOutput(c.output, command...)

			o.Insert("waiting", 5)

			ledger := o.Value(e2e.LedgerSQL)
			o.Run(command...).WaitExit(exitRepeated, testenv.Timeout)
			o.ExpectValue(ledger, e2e.LedgerSQL)

			if slots := o.Query("SELECT slot_name::text FROM pg_replication_slots WHERE slot_name = $1", o.Slot); len(slots) > 0 {
				t.Error("the slot has been replaced")
			}

			o.StartStreaming()
			o.DeliverAll()

			published := o.PublishedIDs()
			waiting := slices.Concat(o.IDsOf("earlier"), o.IDsOf("waiting"))

			if !slices.Equal(published[max(0, len(published)-len(waiting)):], waiting) {
				t.Errorf("the stream holds %s, want it to end with %s", e2e.Summary(published), e2e.Summary(waiting))
			}

			if got := e2e.DocumentOf[e2e.Verification](o, e2e.ExitOK, "verify"); got.Skipped != c.skipped || got.AgedOut != 0 {
				t.Errorf("verify: %+v, want %d skipped events and none aged out", got, c.skipped)
			}
		})
	}
}

func TestEachAcceptLeavesTheOtherDamage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("old", 3)
	e2e.SkipByAdvancingSlot(o)

	o.Exec(insertIncidentSQL)

	o.StartStreaming("--recover=false").WaitLog("events are missing")

	o.ExpectAccept("lost", 1)
	o.WaitVerdict("missing", e2e.ExitOperator)

	o.ExpectAccept("gap", e2e.GapSize)
	o.ExpectAcceptedBy(o.IDsOf("skipped")[0])
	o.WaitVerdict("delivering", e2e.ExitOK)
}

func TestAcceptTakesNoUnseenDamage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("old", 3)

	// growGap returns the ID of the gap once a leader has found more missed rows.
	growGap := func(aggregate string) string {
		o.Insert(aggregate, e2e.GapSize)
		o.AdvanceSlot()

		f := o.StartStreaming("--recover=false")
		f.WaitLog("events are missing")
		f.Stop()

		return o.DamageOf("gap").ID
	}

	// Deliveries do not change the ID.
	accepted := growGap("first")
	f := o.StartStreaming("--recover=false")
	o.Insert("later", 3)
	o.WaitConfirmed()
	o.Succeed("accept", accepted)
	o.ExpectUndamaged()
	f.Stop()

	outgrown := growGap("second")
	current := growGap("third")

	for _, id := range []string{accepted, outgrown} {
		o.Run("accept", id).WaitExit(e2e.ExitUsage, testenv.Timeout)
	}

	o.ExpectOutput(fmt.Sprintf("%d events missing", 2*e2e.GapSize), "accept", current)
	o.StartStreaming("--recover=false")
	o.ExpectUndamaged()
}

func TestLogTellsWhatIsPublishedFromTheTable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Each function leaves 5 events to be published from the table.
	for reason, enqueue := range map[string]func(*e2e.Outbox){
		"refill": func(o *e2e.Outbox) {
			o.RecreateStream(func(*jetstream.StreamConfig) {})
			o.Succeed("recover")
		},
		"recover": func(o *e2e.Outbox) {
			o.Insert("waiting", 5)
			o.DropSlot()
		},
		"replay": func(o *e2e.Outbox) {
			o.Succeed("replay", "--aggregate", "order/old", "--yes")
		},
	} {
		t.Run(reason, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			e2e.ExpectNoOutput(t, o.DeliverAndStop("old", 5).Program, regexp.MustCompile(`"msg":"[^"]*from the table`))
			enqueue(o)

			f := o.Start()

			if begin := f.WaitLog("publishing from the table"); begin["reason"] != reason {
				t.Errorf("the first record is %v", begin)
			}
			if end := f.WaitLog("published from the table"); end["reason"] != reason || end["events"] != 5.0 {
				t.Errorf("the last record is %v, want 5 events", end)
			}
		})
	}
}
