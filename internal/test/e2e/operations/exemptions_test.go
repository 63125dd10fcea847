//go:build soak

package operations

import (
	"fmt"
	"maps"
	"slices"
)

// exemption is a case in which the test accepts less than each event once and in commit order, or in which it
// takes a precaution. TestExemptionsQuoteTheDocumentation checks that the page has the phrase. In the standard setup,
// the page must be guarantees.md.
type exemption struct {
	name   string
	page   string
	phrase string
}

// An event may have no message.
var (
	byDiscard = &exemption{"discard", "docs/guarantees.md",
		"events that an operator has given up, for example with `dead-letter discard`"}
	byAccept = &exemption{"accept", "docs/guarantees.md",
		"The only exceptions are events that an operator has given up"}
	byErasure = &exemption{"erasure", "docs/guarantees.md",
		"A message that you purge or [erase](guides/delete-old-events.md#erase-an-event) stays removed."}
	byPurge = &exemption{"purge", "docs/guarantees.md",
		"If a message expires or is purged before a consumer reads it, that consumer misses the event"}
	byOnlyCopyDeleted = &exemption{"only-copy-deleted", "docs/guarantees.md",
		"If you delete a message or the stream, or restore a backup of the stream, an event can return only while its row exists."}
	byReportedLoss = &exemption{"reported-loss", "docs/guarantees.md",
		"an event can return only while its row exists"}
	byPrunedAndStreamDeleted = &exemption{"pruned-and-stream-deleted", "docs/guarantees.md",
		"An event that has neither a message nor a row is not always reported as lost."}
	byPrunedAndBackupPurged = &exemption{"pruned-and-backup-purged", "docs/guarantees.md",
		"An event that has neither a message nor a row is not always reported as lost."}
	byFormerTable = &exemption{"former-table", "docs/limitations.md",
		"If the stream later loses messages of the old table, their events are not reported as lost."}
	byRunningPrune = &exemption{"running-prune", "docs/guarantees.md",
		"A run of retention that is in progress can still delete that row."}
	byPrunedNeighbor = &exemption{"pruned-neighbor", "docs/guarantees.md",
		"An event that has neither a message nor a row is not always reported as lost."}
)

// An event may be published again.
var (
	byReplay = &exemption{"replay", "docs/guarantees.md",
		"An event is stored a second time only through `outbox-cdc replay`"}
	byRebuiltStream = &exemption{"rebuilt-stream", "docs/guarantees.md",
		"`outbox-cdc recover` rebuilds the stream from the rows that you have kept."}
	byRestoredStream = &exemption{"restored-stream", "docs/guarantees.md",
		"The events that are newer than a restored backup of the stream are published again."}
	byEarlyPurge = &exemption{"early-purge", "docs/guarantees.md",
		"If you remove a message before the forwarder has recorded its delivery, its event can be published again."}
	byEarlyDeletion = &exemption{"early-deletion", "docs/guarantees.md",
		"If you remove a message before the forwarder has recorded its delivery, its event can be published again."}
)

// An event may follow one that was committed later.
var (
	byInsertOrder = &exemption{"insert-order", "docs/guarantees.md",
		"the waiting events are published in insert order"}
	byHold = &exemption{"hold", "docs/guarantees.md",
		"An event that cannot be published delays its aggregate."}
	byReportedGap = &exemption{"reported-gap", "docs/guarantees.md",
		"Rows that `status` has reported as missing also follow newer events, once you run `recover`."}
	byAbandonedSearch = &exemption{"abandoned-search", "docs/guarantees.md",
		"the leader gives up the search after 5 seconds, or at once if no replication slot is free. The log says so"}
)

// The stream may have an event that PostgreSQL has lost, or status may report a loss that it cannot prove.
var (
	byRestoredDatabase = &exemption{"restored-database", "docs/guarantees.md",
		"Restoring a database backup also orphans events, with any kind of replication."}
	byFalseIncident = &exemption{"false-incident", "docs/guarantees.md",
		"If you erase the newest event, and the slot is lost before the next one is delivered, `status` can wrongly report a loss."}
	byEmptiedTable = &exemption{"emptied-table", "docs/limitations.md",
		"If the new table does not have the rows that were delivered last, `status` warns that events may be lost."}
)

// An operation takes a precaution, or is left out.
var (
	byRenamedTable = &exemption{"renamed-table", "docs/guarantees.md",
		"undelivered events can be lost unless you run `outbox-cdc wait` in between"}
	bySharedStreamRestore = &exemption{"shared-stream-restore", "docs/limitations.md",
		"Stop the forwarders before you restore or replace the stream."}
	bySharedStreamExpiry = &exemption{"shared-stream-expiry", "docs/limitations.md",
		"If one of the oldest messages is deleted, that can look like expiry."}
	byFormerWorkQueue = &exemption{"former-work-queue", "docs/limitations.md",
		"You have deleted and recreated the stream, and now replace it with a backup of the deleted stream."}
)

// exemptionUse is an event, an incident or an operation that would have failed the seed without an exemption.
type exemptionUse struct {
	exemption *exemption
	subject   string
}

// exempt records that an exemption has decided a result. The oracle checks an event many times, which counts once.
func (p *pipeline) exempt(by *exemption, subject any) {
	if p.setup.isStandard && by.page != "docs/guarantees.md" {
		p.site.failf("outbox %s needs the exemption %s for %v, which the guarantees do not list", p.Slot, by.name, subject)
	}

	p.site.exemptionUses[exemptionUse{by, fmt.Sprint(p.Slot, " ", subject)}] = true
}

// takePrecaution records that an operation keeps to the documentation.
func (s *site) takePrecaution(by *exemption) {
	s.note("  as %s says: %s", by.page, by.phrase)
	s.orders.exempt(by, len(s.history))
}

// countExemptions returns a line for each exemption that the seed has used. The summary of .ci/test adds them up.
func (s *site) countExemptions() (lines []string) {
	counts := map[string]int{}
	for use := range s.exemptionUses {
		counts[use.exemption.name]++
	}

	for _, name := range slices.Sorted(maps.Keys(counts)) {
		lines = append(lines, fmt.Sprintf("exemption: %s %d", name, counts[name]))
	}

	return lines
}
