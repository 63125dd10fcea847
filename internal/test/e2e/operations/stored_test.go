//go:build soak

package operations

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This part of the oracle looks at the stream and the table. While an outbox is damaged, an event needs a message or
// a row. Once it is green, a row does not suffice: the event needs a message, or one of these explanations:
//
//   - An operator has purged it.
//   - An incident covers it, and its row was gone when the message was destroyed.
//   - An operator has accepted, discarded or erased it.
//   - Its row was gone when an operator deleted its message.
//   - Its row had been pruned when its stream was deleted.

// rowRetention is short enough for most rows to be gone by the next round.
const rowRetention = "3s"

// maxReceiptSpan is how far apart the messages of one receipt can be on a busy machine.
const maxReceiptSpan = 5 * time.Second

// readStored returns the outbox's messages that the stream has now. A work queue has none to speak of.
func (p *pipeline) readStored() (stored []arrival) {
	p.TB.Helper()

	if p.setup.isWorkQueue || !p.hasStream() {
		return nil
	}

	for _, m := range testenv.DumpStream(p.TB, p.NATSURL, p.Stream) {
		if strings.HasPrefix(m.Subject, p.Stream+"."+p.aggregateType+".") {
			stored = append(stored, newArrival(m))
		}
	}

	return stored
}

// ExpectStored checks the stream of a green outbox.
func (p *pipeline) expectStored(entries []*journalEntry) {
	p.TB.Helper()

	if p.setup.isWorkQueue {
		return
	}

	stored := p.readStored()

	hasMessage := map[int]bool{}
	for _, message := range stored {
		hasMessage[message.number] = true
	}

	absent := slices.DeleteFunc(slices.Clone(entries), func(e *journalEntry) bool {
		return e.fate != committed || hasMessage[e.number] || e.isPurged || e.coveredBy != ""
	})
	if len(absent) > 0 {
		p.site.failf("outbox %s is green, but %d events have no message, and %d of them no row: %v",
			p.Slot, len(absent), len(p.withoutRows(absent)), absent[:min(len(absent), 10)])
	}

	if p.setup.isStandard() {
		p.expectOnce(stored, p.entries())
	}
}

// withoutRows returns the committed events among these that the table does not have.
func (p *pipeline) withoutRows(entries []*journalEntry) []*journalEntry {
	p.TB.Helper()

	const numbersSQL = `SELECT coalesce(%s ->> 'number', '') FROM %s`

	hasRow := map[string]bool{}
	for _, number := range p.Query(fmt.Sprintf(numbersSQL, p.payloadColumn, p.Table)) {
		hasRow[number] = true
	}

	return slices.DeleteFunc(slices.Clone(entries), func(e *journalEntry) bool {
		return e.fate != committed || hasRow[strconv.Itoa(e.number)]
	})
}

// notePrunedRows is called only when something is destroyed. So a row that is pruned after its message has been
// destroyed is not marked, and no incident can explain that.
func (p *pipeline) notePrunedRows() {
	for _, entry := range p.withoutRows(p.entries()) {
		if !entry.isRowDeleted {
			entry.isPruned = true
		}
	}
}

// noteDestroyedMessages lets the events be published again whose messages an operation has destroyed.
func (p *pipeline) noteDestroyedMessages() {
	p.waitForRunningPrunes()
	p.notePrunedRows()

	if p.setup.isStandard() {
		p.consumer.noteDestroyed(p.readStored())
	}
}

// waitForRunningPrunes lets the runs of prune end that have already begun. Such a run may have found a message just
// before its destruction, and may be about to delete the row. No order of requests to two servers can prevent that.
//
// Each run has a temporary table. A crash of PostgreSQL can leave one behind, so the wait ends without an error.
func (p *pipeline) waitForRunningPrunes() {
	const (
		runsSQL = `SELECT oid::text FROM pg_class WHERE relname = 'outbox_kept' AND relpersistence = 't'`
		maxWait = 10 * time.Second
	)

	running := p.Query(runsSQL)

	for deadline := time.Now().Add(maxWait); len(running) > 0 && time.Now().Before(deadline); {
		e2e.Pause(p.TB.Context(), 50*time.Millisecond)

		current := p.Query(runsSQL)
		running = slices.DeleteFunc(running, func(run string) bool { return !slices.Contains(current, run) })
	}
}

// pipelinesOfStream returns those that the operations on the stream affect.
func (s *site) pipelinesOfStream() []*pipeline {
	return slices.DeleteFunc(s.pipelines(), func(p *pipeline) bool { return p.Stream != s.Stream })
}

// allowPurgedEvents precedes a purge up to a sequence. It requires the producer's lock.
func (s *site) allowPurgedEvents(lastSequence uint64) {
	for _, p := range s.pipelinesOfStream() {
		for _, message := range p.readStored() {
			if message.sequence <= lastSequence {
				p.journal[message.number].isPurged = true
			}
		}
	}
}

// allowPrunedEvents follows the deletion of the stream. Its successor gets only the rows that remain, and no
// incident names the others.
func (s *site) allowPrunedEvents() {
	allowed := 0

	for _, entry := range s.orders.entries() {
		if entry.isPruned && entry.coveredBy == "" && !entry.isPurged {
			entry.coveredBy = "the deletion of its stream"
			allowed++
		}
	}

	s.note("  %d pruned events are gone with the stream", allowed)
	s.orders.noteNeighborsOfPrunedEvents()
}

// noteNeighborsOfPrunedEvents allows for a limit in docs/limitations.md. A receipt records only that some of its rows were
// pruned, so an incident does not name those that others have deleted.
func (p *pipeline) noteNeighborsOfPrunedEvents() {
	journal := p.entries()
	arrivals := p.consumer.inStreamOrder()

	for _, received := range arrivals {
		if received.number < 0 || !journal[received.number].isRowDeleted {
			continue
		}

		isPrunedNeighbor := func(other arrival) bool {
			isNear := time.Duration(received.storedAt-other.storedAt).Abs() < maxReceiptSpan

			return isNear && other.number >= 0 && journal[other.number].isPruned
		}

		if slices.ContainsFunc(arrivals, isPrunedNeighbor) {
			journal[received.number].mayPassForPruned = true
		}
	}
}

// expectRowsPruned checks that the seed has put retention to the test.
func (s *site) expectRowsPruned() {
	s.t.Helper()

	s.orders.notePrunedRows()

	entries := s.orders.entries()
	pruned := slices.DeleteFunc(slices.Clone(entries), func(e *journalEntry) bool { return !e.isPruned })
	s.note("retention has deleted %d of %d rows", len(pruned), len(entries))

	if !s.orders.setup.areRowsDeleted && len(pruned) == 0 {
		s.failf("retention has deleted no row")
	}
}
