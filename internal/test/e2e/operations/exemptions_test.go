//go:build soak

package operations

import (
	"fmt"
	"maps"
	"slices"
)

// exemption is a case in which the test accepts less than each event once and in commit order, or in which it
// takes a precaution. TestExemptionsQuoteTheDocumentation checks that the page has the phrase.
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
	byErasure = &exemption{"erasure", "docs/guides/delete-old-events.md",
		"To remove an event permanently, for example under data protection law, delete its row and then its message."}
	byPurge = &exemption{"purge", "docs/limitations.md",
		"Nothing is reported, because this looks the same as normal expiry."}
	byOnlyCopyDeleted = &exemption{"only-copy-deleted", "docs/limitations.md",
		"If the row is already deleted, no copy is left, and `verify` reports nothing."}
	byReportedLoss = &exemption{"reported-loss", "docs/limitations.md",
		"Only events that still have a row can be published again."}
	byPrunedAndStreamDeleted = &exemption{"pruned-and-stream-deleted", "docs/limitations.md",
		"The older events are not reported as lost."}
	byPrunedAndBackupPurged = &exemption{"pruned-and-backup-purged", "docs/limitations.md",
		"The same applies if you restore a backup of the stream and purge it before the forwarder has repaired it"}
	byRunningPrune = &exemption{"running-prune", "docs/limitations.md",
		"If messages disappear while retention is running, it can still delete the rows whose messages it has just read."}
	byPrunedNeighbor = &exemption{"pruned-neighbor", "docs/limitations.md",
		"the report can also omit events that were delivered within a few seconds of an event whose row retention has deleted"}
)

// An event may be published again.
var (
	byReplay = &exemption{"replay", "docs/guarantees.md",
		"An event is stored a second time only through `outbox-cdc replay`"}
	byRebuiltStream = &exemption{"rebuilt-stream", "docs/guarantees.md",
		"`outbox-cdc recover` rebuilds the stream from the rows that you have kept."}
	byRestoredStream = &exemption{"restored-stream", "docs/limitations.md",
		"The forwarder republishes the events that are newer than the backup."}
	byEarlyPurge = &exemption{"early-purge", "docs/limitations.md",
		"If the messages are gone too, no record of their delivery is left, and the forwarder publishes the events again."}
	byEarlyDeletion = &exemption{"early-deletion", "docs/limitations.md",
		"If the forwarder has not yet recorded the delivery, a crash or a failover can nevertheless cause the event to be published again."}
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
	byFalseIncident = &exemption{"false-incident", "docs/limitations.md",
		"`status` can report an incident although no event is lost"}
	byEmptiedTable = &exemption{"emptied-table", "docs/limitations.md",
		"If the new table does not have the rows that were delivered last, `status` warns that events may be lost."}
)

// An operation takes a precaution, or is left out.
var (
	byRenamedTable = &exemption{"renamed-table", "docs/limitations.md",
		"Make one change at a time. Run `outbox-cdc wait` before each change, and follow the hints of `status` afterward."}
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
