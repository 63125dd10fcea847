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

	// These facts explain what would otherwise be a fault of the standard setup.
	hasLostRows     bool
	hasBeenReplayed bool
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
		if f == nil || f.Exited() {
			p.forwarders[i] = p.Start(flags...)
		}
	}
}

// entries returns the journal as it is now. The entries of finished transactions no longer change by themselves.
func (p *pipeline) entries() (entries []*journalEntry) {
	p.site.producer.paused(func() { entries = slices.Clone(p.journal) })

	return entries
}

// undelivered returns the committed events among these that have not arrived, and that no report covers.
func (p *pipeline) undelivered(entries []*journalEntry) []*journalEntry {
	hasArrived := map[int]bool{}
	for _, received := range p.consumer.inStreamOrder() {
		hasArrived[received.number] = true
	}

	return slices.DeleteFunc(slices.Clone(entries), func(e *journalEntry) bool {
		return e.fate != committed || hasArrived[e.number] || e.coveredBy != ""
	})
}

// expectDelivered is the guarantee: status is green, and wait has succeeded after these events were committed.
func (p *pipeline) expectDelivered(entries []*journalEntry) {
	p.TB.Helper()

	p.drain()

	if missing := p.undelivered(entries); len(missing) > 0 {
		p.site.failf("outbox %s is green, but %d committed events have not arrived: %v", p.Slot, len(missing), missing[:min(len(missing), 10)])
	}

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

	if p.setup.isStandard() {
		p.expectOnce(arrivals, journal)
		p.expectInOrder(arrivals, journal)
	}
}

// expectOnce allows the duplicates that docs/limitations.md lists: a replay, the repair of a stream, and the
// recovery of an event whose message was purged before wait had succeeded.
func (p *pipeline) expectOnce(arrivals []arrival, journal []*journalEntry) {
	p.TB.Helper()

	previous := map[int]arrival{}

	for _, received := range arrivals {
		if received.republished == "replay" && p.hasBeenReplayed {
			continue
		}

		earlier, isRepeated := previous[received.number]

		// The replay of a held aggregate is held too, and is released like its other events.
		isReplayed := p.hasBeenReplayed && journal[received.number].aggregateID() == replayedAggregate
		isHeldReplay := isReplayed && received.republished == "retry"
		isAllowed := isHeldReplay || earlier.isDestroyed || (earlier.isPurgedEarly && received.republished == "recover")

		if isRepeated && !isAllowed {
			p.site.failf("outbox %s has published event %v twice, as messages %d and %d (%q)",
				p.Slot, journal[received.number], earlier.sequence, received.sequence, received.republished)
		}

		previous[received.number] = received
	}
}

// expectInOrder allows the exceptions to commit order that docs/limitations.md lists. A released event may
// follow newer events of other aggregates, but none of its own.
func (p *pipeline) expectInOrder(arrivals []arrival, journal []*journalEntry) {
	p.TB.Helper()

	hasArrived := map[int]bool{}
	newest := &journalEntry{}
	newestOfAggregate := map[string]*journalEntry{}

	for _, received := range arrivals {
		entry := journal[received.number]

		isFromTable := received.republished == "recover"
		isReleased := received.republished == "retry"
		isRequested := received.republished == "replay"

		// A row from the table is in table order, and follows newer events if its gap has waited for recover.
		// If it is then held, it keeps that place.
		mayBeLate := (isFromTable || isReleased) && entry.mayBeLate

		if isRequested || mayBeLate || hasArrived[entry.number] {
			continue
		}

		predecessor := newest
		if isReleased {
			predecessor = newestOfAggregate[entry.aggregateID()]
		}

		if predecessor != nil && entry.commitRank < predecessor.commitRank {
			p.site.failf("outbox %s has published event %v, as message %d (%q), after event %v, which was committed later",
				p.Slot, entry, received.sequence, received.republished, predecessor)
		}

		hasArrived[entry.number] = true
		newestOfAggregate[entry.aggregateID()] = entry

		if entry.commitRank > newest.commitRank {
			newest = entry
		}
	}
}

// readReports notes the events that an incident covers. In the standard setup, it checks that
// what status reports has really happened.
func (p *pipeline) readReports(document status.Document) {
	p.TB.Helper()

	switch document.Verdict.Code {
	case "stream-recreated", "stream-missing":
		p.noteWaitingForRecover()
	}

	for _, item := range document.Damage {
		switch item.Cause {
		case damage.CauseGap:
			if document.Verdict.Code == "missing" {
				p.readGap(int(item.Events))
				p.noteWaitingForRecover()
			}
		default:
		}
	}

	for _, incident := range document.Incidents {
		p.readIncident(incident)
	}
}

// noteWaitingForRecover lets the rows that the slot has skipped so far follow newer events.
func (p *pipeline) noteWaitingForRecover() {
	for _, entry := range p.undelivered(p.entries()) {
		entry.mayBeLate = true
	}
}

func (p *pipeline) readGap(rows int) {
	p.TB.Helper()

	entries := p.entries()
	inDoubtEntries := slices.DeleteFunc(slices.Clone(entries), func(e *journalEntry) bool { return e.fate != inDoubt })

	// docs/limitations.md allows a gap for an event whose message was removed before it had a receipt.
	purged := slices.DeleteFunc(p.consumer.inStreamOrder(), func(a arrival) bool {
		isRemoved := a.isPurgedEarly || a.isDestroyed

		return !isRemoved || entries[a.number].isAwaited
	})

	if unproven := len(p.undelivered(entries)) + len(inDoubtEntries) + len(purged); p.setup.isStandard() && rows > unproven {
		p.site.failf("outbox %s reports a gap of %d rows, but only %d events may lack a receipt", p.Slot, rows, unproven)
	}
}

func (p *pipeline) readIncident(incident damage.Item) {
	p.TB.Helper()

	if incident.Unnamed && p.setup.isStandard() && !p.hasLostRows {
		p.site.failf("outbox %s reports a loss, but no one has deleted a row: %s", p.Slot, incident.Describe(10))
	}

	for _, entry := range p.entries() {
		isNamed := slices.Contains(incident.EventIDs, entry.id)
		mayBeUnnamed := incident.Unnamed || entry.mayPassForPruned
		isCovered := (isNamed && entry.hasNoRow()) || (mayBeUnnamed && entry.isRowDeleted)

		switch {
		case incident.Kind == ledger.Lost && isNamed && entry.fate == committed && !entry.hasNoRow() && p.setup.isStandard():
			p.site.failf("outbox %s reports event %v as lost, but it had a row when its message was destroyed", p.Slot, entry)

		// An event that still has its row has to arrive, whatever is reported.
		case incident.Kind == ledger.Lost && isCovered:
			entry.coveredBy = "an incident"

		case incident.Kind == ledger.Orphaned && isNamed && entry.fate == committed && p.setup.isStandard():
			p.site.failf("outbox %s reports event %v as orphaned, but PostgreSQL has not lost it", p.Slot, entry)
		}
	}
}

// readAccepted notes the events that accept has printed. It lists more of them than status does.
func (p *pipeline) readAccepted(output string) {
	words := strings.FieldsFunc(output, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })

	for _, entry := range p.entries() {
		if entry.hasNoRow() && slices.Contains(words, entry.id) {
			entry.coveredBy = "accept"
		}
	}
}
