//go:build soak

package operations

import (
	"cmp"
	"slices"
	"strings"
	"unicode"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/store/damage"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
)

// pipeline is an outbox with its forwarders, the producer's record of its events, and a consumer. The oracle
// compares the last two. It knows what the commands have printed, and never reads the ledger.
type pipeline struct {
	*e2e.Outbox

	site       *site
	setup      outboxSetup
	forwarders []*e2e.Forwarder
	consumer   *recorder

	// The producer's lock guards these fields, and the name of the table.
	aggregateType string
	idColumn      string
	payloadColumn string
	journal       []*journalEntry

	// mayReportUnnamedLoss is why an incident may say that events may be lost, or nil.
	mayReportUnnamedLoss *exemption

	// formerForwarders have exited. abandonedSearches counts the warnings of all forwarders that the oracle has seen.
	formerForwarders  []*e2e.Forwarder
	abandonedSearches int
}

func (s *site) newPipeline(o *e2e.Outbox, setup outboxSetup, aggregateType string) *pipeline {
	return &pipeline{
		Outbox:        o,
		site:          s,
		setup:         setup,
		consumer:      startRecorder(o, aggregateType),
		aggregateType: aggregateType,
		idColumn:      cmp.Or(setup.idColumn, "event_id"),
		payloadColumn: cmp.Or(setup.payloadColumn, "payload"),
	}
}

// startForwarders starts those that are not running, as a supervisor does.
func (p *pipeline) startForwarders() {
	var flags []string
	if p == p.site.orders {
		flags = []string{"--retention", rowRetention}
	}

	for i, f := range p.forwarders {
		if f != nil && !f.Exited() {
			continue
		}

		if f != nil {
			p.formerForwarders = append(p.formerForwarders, f)
		}

		p.forwarders[i] = p.Start(flags...)
	}
}

// entries returns the journal as it is now. The entries of finished transactions no longer change by themselves.
func (p *pipeline) entries() (entries []*journalEntry) {
	p.site.producer.paused(func() { entries = slices.Clone(p.journal) })

	return entries
}

// undelivered returns the committed events among these that have not arrived, and that have no exemption.
func (p *pipeline) undelivered(entries []*journalEntry) []*journalEntry {
	hasArrived := map[int]bool{}
	for _, received := range p.consumer.inStreamOrder() {
		hasArrived[received.number] = true
	}

	return slices.DeleteFunc(slices.Clone(entries), func(e *journalEntry) bool {
		return e.fate != committed || hasArrived[e.number] || e.mayBeAbsent != nil
	})
}

// expectDelivered is the guarantee: status is green, and wait has succeeded after these events were committed.
func (p *pipeline) expectDelivered(entries []*journalEntry) {
	p.TB.Helper()

	p.drain()

	if missing := p.undelivered(entries); len(missing) > 0 {
		p.site.failf("outbox %s is green, but %d committed events have not arrived: %v", p.Slot, len(missing), missing[:min(len(missing), 10)])
	}

	p.noteAbandonedSearches()

	for _, entry := range entries {
		entry.isAwaited = entry.fate == committed
	}

	arrivals := p.consumer.inStreamOrder()
	journal := p.entries()

	for _, received := range arrivals {
		if received.number < 0 {
			p.site.failf("outbox %s has published message %d, which is none of the producer's events", p.Slot, received.sequence)
		}
	}

	p.expectStored(entries)
	p.expectDiscardsFinal(arrivals, journal)

	if p.setup.isStandard {
		p.expectNoOrphans(arrivals, journal)
		p.expectOnce(arrivals, journal)
		p.expectInOrder(arrivals, journal)
	}
}

// expectNoOrphans checks that PostgreSQL still has every published event, unless a backup has been restored.
func (p *pipeline) expectNoOrphans(arrivals []arrival, journal []*journalEntry) {
	p.TB.Helper()

	for _, received := range arrivals {
		entry := journal[received.number]

		if entry.fate == unreplicated {
			p.site.failf("outbox %s has published event %v, as message %d (%q), which the standby server never received",
				p.Slot, entry, received.sequence, received.republished)
		}

		// No failover of the standard setup undoes a confirmed commit.
		if entry.fate == undone {
			p.exempt(byRestoredDatabase, entry)
		}
	}
}

// expectOnce checks that each further message of an event has an exemption.
func (p *pipeline) expectOnce(arrivals []arrival, journal []*journalEntry) {
	p.TB.Helper()

	previous := map[int]arrival{}

	for _, received := range arrivals {
		entry := journal[received.number]

		if received.isReplayOf(entry) {
			p.exempt(byReplay, entry)

			continue
		}

		if earlier, isRepeated := previous[received.number]; isRepeated {
			by := excuseRepetition(earlier, received, entry)
			if by == nil {
				p.site.failf("outbox %s has published event %v twice, as messages %d and %d (%q)",
					p.Slot, entry, earlier.sequence, received.sequence, received.republished)
			}

			p.exempt(by, entry)
		}

		previous[received.number] = received
	}
}

// excuseRepetition returns nil if the second message of an event is a fault.
func excuseRepetition(first, second arrival, entry *journalEntry) *exemption {
	switch {
	// The replay of a held aggregate is held too, and is released like its other events.
	case entry.isReplayed && second.republished == "retry":
		return byReplay

	// After a purge, the stream still has its last sequence. Only a search of the table can take the event for a new one.
	case first.mayBeRepeated == byEarlyPurge && second.republished != "recover":
		return nil

	default:
		return first.mayBeRepeated
	}
}

// expectInOrder checks that the first message of each event follows no event that was committed later, unless an
// exemption applies to these two.
func (p *pipeline) expectInOrder(arrivals []arrival, journal []*journalEntry) {
	p.TB.Helper()
	p.expectInOrderUnless(arrivals, journal, func(_, _ arrival) bool { return false })
}

// expectInOrderUnless is like expectInOrder, but leaves out the pairs of messages that another check covers.
func (p *pipeline) expectInOrderUnless(arrivals []arrival, journal []*journalEntry, isCovered func(newer, older arrival) bool) {
	p.TB.Helper()

	var predecessors []arrival

	hasArrived := map[int]bool{}

	for _, received := range arrivals {
		entry := journal[received.number]

		if hasArrived[entry.number] || received.isReplayOf(entry) {
			continue
		}

		for _, predecessor := range predecessors {
			newer := journal[predecessor.number]
			if newer.commitRank < entry.commitRank || isCovered(predecessor, received) {
				continue
			}

			by := excuseOvertaking(predecessor, received, journal)
			if by == nil {
				p.site.failf("outbox %s has published event %v, as message %d (%q), after event %v (%q), which was committed later",
					p.Slot, entry, received.sequence, received.republished, newer, predecessor.republished)
			}

			p.exempt(by, entry)
		}

		hasArrived[entry.number] = true
		predecessors = append(predecessors, received)
	}
}

// excuseOvertaking returns nil if it is a fault that a newer event has been published before an older one.
func excuseOvertaking(newer, older arrival, journal []*journalEntry) *exemption {
	isOtherAggregate := journal[newer.number].aggregateID() != journal[older.number].aggregateID()
	isInsertedFirst := newer.number < older.number

	switch {
	case older.republished == "retry" && isOtherAggregate:
		return byHold
	case newer.mayBeFromTable() && isInsertedFirst:
		return byInsertOrder
	case older.mayBeFromTable():
		return journal[older.number].mayBeLate
	default:
		return nil
	}
}

// abandonedSearchWarning is what a leader logs if it starts to publish without having searched for missed rows.
const abandonedSearchWarning = "gave up the search for recently missed rows"

// noteAbandonedSearches lets the events since the last successful wait be late, if a leader has warned of that.
func (p *pipeline) noteAbandonedSearches() {
	warnings := 0
	for _, f := range slices.Concat(p.formerForwarders, p.forwarders) {
		warnings += strings.Count(f.Stderr(), abandonedSearchWarning)
	}

	if warnings == p.abandonedSearches {
		return
	}

	p.site.note("  %s: a leader has given up its search for missed rows", p.Slot)
	p.abandonedSearches = warnings

	for _, entry := range p.entries() {
		if !entry.isAwaited {
			entry.mayBeLate = cmp.Or(entry.mayBeLate, byAbandonedSearch)
		}
	}
}

// readReports notes the events that status reports. For a default outbox, it checks that each report is true.
func (p *pipeline) readReports(document status.Document) {
	p.TB.Helper()

	for _, item := range document.Damage {
		if item.Cause != damage.CauseGap {
			continue
		}

		p.noteReportedGap(item)

		if p.setup.isDefault && document.Verdict.Code == "missing" {
			p.expectGapPossible(item)
		}
	}

	for _, incident := range document.Incidents {
		if p.setup.isDefault {
			p.expectIncidentTrue(incident)
		}

		if incident.Kind == ledger.Lost {
			p.noteReportedLoss(incident)
		}
	}
}

// noteReportedGap lets the rows of a gap follow newer events. Status names only the first rows of a large gap.
func (p *pipeline) noteReportedGap(gap damage.Item) {
	isListComplete := int64(len(gap.EventIDs)) == gap.Events

	for _, entry := range p.entries() {
		isNamed := slices.Contains(gap.EventIDs, entry.id)

		if isNamed || (!isListComplete && !entry.isAwaited) {
			entry.mayBeLate = byReportedGap
		}
	}
}

// expectGapPossible checks that a gap has no more rows than there are events that may lack a receipt.
func (p *pipeline) expectGapPossible(gap damage.Item) {
	p.TB.Helper()

	entries := p.entries()
	inDoubtEntries := slices.DeleteFunc(slices.Clone(entries), func(e *journalEntry) bool { return e.fate != inDoubt })

	removed := slices.DeleteFunc(p.consumer.inStreamOrder(), func(a arrival) bool {
		return a.mayBeRepeated == nil || entries[a.number].isAwaited
	})

	if unproven := len(p.undelivered(entries)) + len(inDoubtEntries) + len(removed); int(gap.Events) > unproven {
		p.site.failf("outbox %s reports a gap of %d rows, but only %d events may lack a receipt", p.Slot, gap.Events, unproven)
	}
}

func (p *pipeline) expectIncidentTrue(incident damage.Item) {
	p.TB.Helper()

	if incident.Unnamed {
		if p.mayReportUnnamedLoss == nil {
			p.site.failf("outbox %s reports a loss, but no one has deleted a row: %s", p.Slot, incident.Describe(10))
		}

		p.exempt(p.mayReportUnnamedLoss, incident.ID)
	}

	for _, entry := range p.entries() {
		if !slices.Contains(incident.EventIDs, entry.id) {
			continue
		}

		mayBeOrphaned := entry.fate == undone || (entry.fate == inDoubt && !p.setup.isStandard)

		switch {
		case incident.Kind == ledger.Lost && entry.fate == committed && !entry.hasNoRow():
			p.site.failf("outbox %s reports event %v as lost, but it had a row when its message was destroyed", p.Slot, entry)

		case incident.Kind == ledger.Orphaned && !mayBeOrphaned:
			p.site.failf("outbox %s reports event %v as orphaned, but it is %s", p.Slot, entry, entry.fate)
		}
	}
}

// noteReportedLoss exempts the events of an incident. An event that still has its row has to arrive, whatever is reported.
func (p *pipeline) noteReportedLoss(incident damage.Item) {
	for _, entry := range p.entries() {
		isNamed := slices.Contains(incident.EventIDs, entry.id)

		switch {
		case entry.mayBeAbsent != nil:
		case isNamed && entry.hasNoRow(), incident.Unnamed && entry.isRowDeleted:
			entry.mayBeAbsent = byReportedLoss
		case entry.mayPassForPruned:
			entry.mayBeAbsent = byPrunedNeighbor
		}
	}
}

// readAccepted notes the events that accept has printed. It lists more of them than status does.
func (p *pipeline) readAccepted(output string) {
	words := strings.FieldsFunc(output, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })

	for _, entry := range p.entries() {
		if entry.hasNoRow() && slices.Contains(words, entry.id) {
			entry.mayBeAbsent = cmp.Or(entry.mayBeAbsent, byAccept)
		}
	}
}
