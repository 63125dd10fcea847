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
// a row. Once it is green, a row does not suffice: the event needs a message, or an exemption.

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

	var absent []*journalEntry

	for _, entry := range entries {
		switch {
		case entry.fate != committed || hasMessage[entry.number]:
		case entry.isPurged:
			p.exempt(byPurge, entry)
		case entry.mayBeAbsent != nil:
			p.exempt(entry.mayBeAbsent, entry)
		default:
			absent = append(absent, entry)
		}
	}

	if len(absent) > 0 {
		p.site.failf("outbox %s is green, but %d events have no message, and %d of them no row: %v",
			p.Slot, len(absent), len(p.withoutRows(absent)), absent[:min(len(absent), 10)])
	}

	if p.setup.isStandard {
		p.expectOnce(stored, p.entries())
		p.expectReturnedInOrder(stored, p.entries())
	}
}

// expectReturnedInOrder checks the events that have been published again after the stream had lost them. Two events may be out
// of commit order only if they first arrived that way, which expectInOrder checks, or if an exemption applies now.
func (p *pipeline) expectReturnedInOrder(stored []arrival, journal []*journalEntry) {
	p.TB.Helper()

	firstArrival := map[int]int{}
	for i, received := range slices.Backward(p.consumer.inStreamOrder()) {
		firstArrival[received.number] = i
	}

	p.expectInOrderUnless(stored, journal, func(newer, older arrival) bool {
		newerIndex, hasNewer := firstArrival[newer.number]
		olderIndex, hasOlder := firstArrival[older.number]

		return !hasNewer || !hasOlder || newerIndex < olderIndex
	})
}

// readRows returns the numbers of the events that the table has, as text.
func (p *pipeline) readRows() map[string]bool {
	p.TB.Helper()

	const numbersSQL = `SELECT coalesce(%s ->> 'number', '') FROM %s`

	hasRow := map[string]bool{}
	for _, number := range p.Query(fmt.Sprintf(numbersSQL, p.payloadColumn, p.Table)) {
		hasRow[number] = true
	}

	return hasRow
}

// withoutRows returns the committed events among these that the table does not have.
func (p *pipeline) withoutRows(entries []*journalEntry) []*journalEntry {
	p.TB.Helper()

	hasRow := p.readRows()

	return slices.DeleteFunc(slices.Clone(entries), func(e *journalEntry) bool {
		return e.fate != committed || hasRow[strconv.Itoa(e.number)]
	})
}

// resolveDoubts finds the events that PostgreSQL has committed without confirming it, so that they have to arrive too.
// That happens if the primary stops while a commit waits for the standby server.
func (p *pipeline) resolveDoubts() {
	p.TB.Helper()

	inDoubtEntries := slices.DeleteFunc(p.entries(), func(e *journalEntry) bool { return e.fate != inDoubt || e.commitRank == 0 })
	if len(inDoubtEntries) == 0 {
		return
	}

	hasRow := p.readRows()

	for _, entry := range inDoubtEntries {
		if hasRow[strconv.Itoa(entry.number)] {
			entry.fate = committed
		}
	}
}

// notePrunedRows returns the events whose rows have been pruned since its last call. It is called only when something
// is destroyed. So a row that is pruned after its message has been destroyed is not marked, and no incident can
// explain that.
func (p *pipeline) notePrunedRows() (pruned []*journalEntry) {
	for _, entry := range p.withoutRows(p.entries()) {
		if !entry.hasNoRow() {
			entry.isPruned = true
			pruned = append(pruned, entry)
		}
	}

	return pruned
}

// noteRowsOfDestroyedMessages follows an operation that has destroyed messages, and notes which rows are gone too.
func (p *pipeline) noteRowsOfDestroyedMessages() {
	p.notePrunedRows()
	p.waitForRunningPrunes()

	prunedLate := p.notePrunedRows()
	if len(prunedLate) == 0 {
		return
	}

	stored := p.readStored()

	for _, entry := range prunedLate {
		hasMessage := slices.ContainsFunc(stored, func(a arrival) bool { return a.number == entry.number })

		if !hasMessage && !entry.isPurged {
			p.exempt(byRunningPrune, entry)
		}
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
func (s *site) allowPrunedEvents(by *exemption) {
	allowed := 0

	for _, entry := range s.orders.entries() {
		if entry.isPruned && entry.mayBeAbsent == nil && !entry.isPurged {
			entry.mayBeAbsent = by
			allowed++
		}

		if entry.isForgotten && entry.isAwaited && entry.mayBeAbsent == nil {
			entry.mayBeAbsent = byFormerTable
		}
	}

	s.note("  %d pruned events are gone with the stream", allowed)
	s.orders.noteNeighborsOfPrunedEvents()
}

// noteNeighborsOfPrunedEvents marks the deleted rows that an incident may leave out. A receipt records only that some
// of its rows were pruned, so an incident does not name those that others have deleted.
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
