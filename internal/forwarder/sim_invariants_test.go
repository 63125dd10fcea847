package forwarder

import (
	"fmt"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
)

type invariant string

const (
	onceInOrder        invariant = "events are stored once and in order"
	confirmOnlySettled invariant = "the slot passes only settled events"
	noLoss             invariant = "no event is lost silently"
	convergence        invariant = "delivery catches up after the last fault"
)

type violation struct {
	invariant invariant
	detail    string
}

func (w *world) violate(broken invariant, format string, args ...any) {
	detail := fmt.Sprintf(format, args...)

	w.violations = append(w.violations, violation{invariant: broken, detail: detail})
	w.log.Error("violation", "invariant", broken, "detail", detail)
}

// checkOnceInOrder is called for each event that the stream stores, and adds it to its index.
func (s *simStream) checkOnceInOrder(m jsadmin.MessageInfo) {
	isDuplicate := s.hasEvent[m.EventID]
	s.hasEvent[m.EventID] = true

	// In a shared stream, nothing stops a former leader's late message that no other leader has sent.
	unknownToLaterLeaders := s.world.lostInFailover[m.EventID] || s.world.inGap[m.EventID]
	if s.shared && unknownToLaterLeaders {
		return
	}

	position, err := decode.ParsePosition(m.Position)
	switch {
	case err != nil:
		s.world.violate(onceInOrder, "event %s: %v", m.EventID, err)
	case isDuplicate:
		s.world.violate(onceInOrder, "event %s at %s is stored twice", m.EventID, position)
	case position.Compare(s.newestPosition) <= 0:
		s.world.violate(onceInOrder, "event %s at %s is stored after %s", m.EventID, position, s.newestPosition)
	}

	s.newestPosition = position
}

// checkConfirmOnlySettled is called before the slot advances to lsn. Each event that it passes
// needs a receipt, or a dead letter that any standby server with that slot position has too.
func (w *world) checkConfirmOnlySettled(lsn pglogrepl.LSN) {
	from := w.postgres.confirmedLSN
	if lsn <= from || w.withoutReceipts {
		return
	}

	hasReceipt := w.postgres.receiptedIDs()

	for e := range w.postgres.events {
		isPassed := from <= e.position.CommitLSN && e.position.CommitLSN < lsn
		if !isPassed || w.inGap[e.id] {
			continue
		}

		storedLSN, found := w.postgres.deadLetters[e.position]
		hasDeadLetter := found && storedLSN <= lsn

		if !hasReceipt[e.id] && !hasDeadLetter {
			w.violate(confirmOnlySettled, "confirmed %s, but event %s at %s is not settled", lsn, e.id, e.position)
			return
		}
	}
}

func (w *world) checkNoLoss() {
	if e, found := w.firstUndelivered(); found {
		w.violate(noLoss, "event %q at %s is not delivered", e.id, e.position)
	}
}

func (w *world) checkConvergence() {
	if !w.hasConverged() {
		w.violate(convergence, "confirmed %s of %s, with %d void receipts",
			w.postgres.confirmedLSN, w.postgres.endLSN, len(w.postgres.receipts().void))
	}
}

func (w *world) hasConverged() bool {
	if _, found := w.firstUndelivered(); found {
		return false
	}

	return w.postgres.confirmedLSN == w.postgres.endLSN && len(w.postgres.receipts().void) == 0
}

// firstUndelivered returns an event that is missing from the stream without a trace. An event of a
// gap may be missing as long as no receipt hides it from the audit.
func (w *world) firstUndelivered() (simEvent, bool) {
	hasReceipt := w.postgres.receiptedIDs()

	for e := range w.postgres.events {
		_, isDeadLetter := w.postgres.deadLetters[e.position]
		isDelivered := w.stream.hasEvent[e.id] && (hasReceipt[e.id] || w.withoutReceipts)
		isFoundByAudit := w.inGap[e.id] && !hasReceipt[e.id]

		if !isDelivered && !isDeadLetter && !isFoundByAudit {
			return e, true
		}
	}

	return simEvent{}, false
}

// recordGap records the events that a fault has left before the slot without a receipt.
func (w *world) recordGap() {
	if w.withoutReceipts {
		return
	}

	hasReceipt := w.postgres.receiptedIDs()

	for e := range w.postgres.events {
		if e.position.CommitLSN < w.postgres.confirmedLSN && !hasReceipt[e.id] {
			w.inGap[e.id] = true
		}
	}
}
