package e2e

import (
	"fmt"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// failOverFrozen freezes the primary, promotes the standby, and commits an event there. The event has to
// arrive within the limit.
func (p *pair) failOverFrozen(limit time.Duration) {
	p.tb.Helper()

	p.waitReplayed()
	p.primary.Freeze(p.tb)
	frozenAt := time.Now()

	p.promote()

	// The test itself must not wait for the former primary.
	database := testenv.DatabaseName(p.tb, p.databaseURL)
	p.databaseURL = p.primary.URL(database)

	id := p.insertEvent("afterwards", "{}")

	stream, err := testenv.JetStream(p.tb, p.natsURL).Stream(p.tb.Context(), p.stream)
	if err != nil {
		p.tb.Fatal(err)
	}

	testenv.Eventually(p.tb, limit-time.Since(frozenAt), func() error {
		last, err := stream.GetLastMsgForSubject(p.tb.Context(), p.stream+".>")
		if err == nil && last.Header.Get(wire.HeaderEventID) != id {
			err = fmt.Errorf("event %s is not the last in the stream", id)
		}

		return err
	})

	p.tb.Logf("the event has arrived after %.1f s", time.Since(frozenAt).Seconds())
}

// The limit leaves little room for other tests that compete for the processors, so this test is not parallel.
func TestDeliveryResumesSoonAfterAFrozenPrimary(t *testing.T) {
	testenv.Slow(t)

	p := newPair(t, testenv.SharedNATS(t))
	p.startStreaming()
	p.insert("before", 5)
	p.waitDelivered()

	p.failOverFrozen(25 * time.Second)
	p.expectAll()
}

// The limit includes the rest of the replay, so this test is not parallel either.
func TestReplayOutlastsAFrozenPrimary(t *testing.T) {
	testenv.Slow(t)

	const (
		rows = 20_000

		// The lock stops the leader in the middle of a read.
		isReadingSQL = "SELECT EXISTS (SELECT FROM pg_locks WHERE relation = 'outbox'::regclass AND NOT granted)::text"
	)

	p := newPair(t, testenv.SharedNATS(t))
	p.insertTx("before", rows)

	f := p.startStreaming()
	p.deliverAll()
	p.waitStandby()
	f.stop()

	// A missing slot on the new primary would end the session for that reason.
	if p.primary.Major() < 17 {
		p.copySlot()
	}

	p.succeed("replay", "--since", "1h", "--yes")
	p.startStreaming("--rate", "2000")
	p.waitStored(rows + 1)

	p.begin("LOCK outbox")
	p.expectValue("true", isReadingSQL)

	// A pending receipt would fail on the new primary, and end the session for that reason.
	js := testenv.JetStream(t, p.natsURL)
	testenv.Eventually(t, testenv.Timeout, func() error {
		recorded := p.value("SELECT max(last_seq)::text FROM outbox_cdc.outbox_receipt")

		state, err := p.state(js)
		if err == nil && recorded != fmt.Sprint(state.LastSeq) {
			err = fmt.Errorf("the receipts end at message %s of %d", recorded, state.LastSeq)
		}

		return err
	})

	p.failOverFrozen(time.Minute)
}

func TestCommandsEndWhenPostgresFreezes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	commands := [][]string{
		{"wait", "--timeout", "1h"},
		{"verify"},
		{"recover"},
		{"replay", "--since", "1h", "--yes"},
		{"prune", "--retention", "1h"},
		{"show", "order/a"},
		{"accept"},
		{"dead-letter", "list"},
		{"check"},
		{"setup"},
	}

	server := testenv.CopyPostgres(t, nil)
	o := newOutboxOn(t, server, testenv.SharedNATS(t))

	// Each command begins by reading the definition, so all of them are in the middle of a statement.
	o.begin("LOCK outbox_cdc.outbox_definition")

	programs := make([]*testenv.Program, len(commands))
	for i, command := range commands {
		programs[i] = o.run(command...)
	}

	o.expectValue(fmt.Sprint(len(commands)), "SELECT count(*)::text FROM pg_locks WHERE NOT granted")
	server.Freeze(t)

	for i, program := range programs {
		if code := program.Wait(2 * testenv.Timeout); code == exitOK {
			t.Errorf("%s has succeeded", commands[i][0])
		}

		expectContains(t, program.Stdout()+program.Stderr(), "PostgreSQL has stopped responding")
	}
}
