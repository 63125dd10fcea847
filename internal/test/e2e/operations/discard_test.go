//go:build soak

package operations

import (
	"fmt"
	"strconv"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
)

// This file checks two guarantees: that a bad event stops only its own aggregate, and that a discard is final.

// deniedType is an event type whose subject only the NATS server refuses.
const deniedType = "denied"

// denyOneEventType is part of the configuration of each NATS server.
const denyOneEventType = `
	no_auth_user: anyone
	authorization { users: [{user: anyone, password: anyone, permissions: {publish: {deny: ["*.order.` + deniedType + `"]}}}] }`

var discardOperation = operation{"discard a refused event, and replay its aggregate", (*site).discardRefusedEvent, needsEverything}

// discardRefusedEvent corrects the row after the discard, so that nothing but the discard keeps the event out of the stream.
func (s *site) discardRefusedEvent() {
	const correctSQL = `UPDATE %s SET event_type = 'placed', %s = %[2]s - 'padding' WHERE %s::text = '%s'`

	p := s.orders
	refused := s.writeRefusedEvent()

	s.produce()
	p.expectOthersDelivered(refused.aggregateID())

	if result := p.try("outbox-cdc dead-letter discard --yes --event-id " + refused.id); result.exitCode != e2e.ExitOK {
		s.failf("event %v cannot be discarded", refused)
	}

	refused.isDiscarded = true
	refused.mayBeAbsent = byDiscard

	s.Exec(fmt.Sprintf(correctSQL, p.Table, p.payloadColumn, p.idColumn, refused.id))
	s.getToGreen()
	s.replay()
}

// writeRefusedEvent commits an event of the replayed aggregate that is either too large or on a denied subject.
func (s *site) writeRefusedEvent() (refused *journalEntry) {
	conn := s.Connect()

	s.producer.paused(func() {
		for strconv.Itoa(len(s.orders.journal)%aggregates) != replayedAggregate {
			s.orders.mustCommitEvent(conn, "placed", 0)
		}

		if s.isSubjectUpdated || s.random.IntN(4) == 0 {
			refused = s.orders.mustCommitEvent(conn, "placed", beyondMaxPayload)
		} else {
			refused = s.orders.mustCommitEvent(conn, deniedType, 0)
		}
	})

	return refused
}

// expectOthersDelivered checks that all events so far arrive, except those of an aggregate that has a dead letter.
func (p *pipeline) expectOthersDelivered(blockedAggregate string) {
	p.TB.Helper()

	entries := p.entries()

	if waited := p.try("outbox-cdc wait --timeout 60s"); waited.exitCode != e2e.ExitOperator {
		p.site.failf("wait exits with %d instead of reporting the dead letter", waited.exitCode)
	}

	p.drain()

	for _, entry := range p.undelivered(entries) {
		if entry.aggregateID() != blockedAggregate {
			p.site.failf("event %v has not arrived, although only aggregate %s has a dead letter", entry, blockedAggregate)
		}
	}
}

// expectDiscardsFinal checks that no discarded event has arrived.
func (p *pipeline) expectDiscardsFinal(arrivals []arrival, journal []*journalEntry) {
	p.TB.Helper()

	for _, received := range arrivals {
		if entry := journal[received.number]; entry.isDiscarded {
			p.site.failf("outbox %s has published the discarded event %v, as message %d (%q)", p.Slot, entry, received.sequence, received.republished)
		}
	}
}
