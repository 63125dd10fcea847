package forwarder

import (
	"os"
	"strings"
	"testing"
)

// exemption is a case in which an invariant need not hold. Each quotes the page of the documentation that
// tells users about the case. In the standard setup, only guarantees.md can allow one.
type exemption struct {
	name  string
	page  string
	quote string
}

const (
	guaranteesPage  = "guarantees.md"
	limitationsPage = "limitations.md"
)

// exemptions lists all results of newExemption.
var exemptions []*exemption

var (
	searchGivenUp = newExemption("the search for missed rows has given up", guaranteesPage,
		"the leader gives up the search after 5 seconds, or at once if no replication slot is free")
	reportedGap = newExemption("the row is in a reported gap", guaranteesPage,
		"Rows that `status` has reported as missing also follow newer events")
	blockedRefill = newExemption("a lost message cannot be published again at once", guaranteesPage,
		"If such an event has to be held or becomes a dead letter, it can follow later events of its aggregate")
	discardedEvent = newExemption("the event was discarded", guaranteesPage,
		"When you retry or discard the dead letter, the held events follow in order")

	repeatedInDoubt = newExemption("an event in doubt is published again", guaranteesPage,
		"The forwarder then publishes that event and the later ones again, in order")
	lateInSharedStream = newExemption("a former leader publishes to a shared stream", limitationsPage,
		"If a frozen leader wakes up after a takeover, its last messages can follow newer ones")
	holdLostOnWorkQueue = newExemption("a failover has lost a hold on a work queue", limitationsPage,
		"Events from just before the failover can be published again, or after newer events")
	holdLostInFailover = newExemption("an asynchronous failover has lost a hold", limitationsPage,
		"If you promote an asynchronous standby while events are held, those events can also be published out of order")
	refillLostInFailover = newExemption("an asynchronous failover has lost a refill", limitationsPage,
		"So can events that the stream has just lost, and that the leader was about to publish again")
	deletedRow = newExemption("the application has deleted the row", limitationsPage,
		"no repair is possible without the row")
)

func newExemption(name, page, quote string) *exemption {
	e := &exemption{name: name, page: page, quote: quote}
	exemptions = append(exemptions, e)

	return e
}

// allows is called only if an invariant would be broken otherwise. It reports whether an exemption, which may be nil,
// applies in this world, and records that.
func (w *world) allows(e *exemption) bool {
	if e == nil || e.page != guaranteesPage && w.isStandard() {
		return false
	}

	w.usedExemptions[e] = true

	return true
}

func TestEachExemptionIsDocumented(t *testing.T) {
	for _, e := range exemptions {
		page, err := os.ReadFile("../../docs/" + e.page)
		if err != nil {
			t.Fatal(err)
		}

		if text := strings.Join(strings.Fields(string(page)), " "); !strings.Contains(text, e.quote) {
			t.Errorf("%s does not say %q", e.page, e.quote)
		}
	}
}
