package rules

import (
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// alterPublicationHint tells the user how to apply an action of ALTER PUBLICATION, such as "ADD TABLE
// outbox", to the outbox's publication.
//
// The statement affects every subscriber, and another program, such as Debezium, may read the same
// publication. So it is suggested outright only if the publication is dedicated to this outbox.
// Otherwise, an outbox that is not set up yet ([definition.Proposed]) is told to use a separate
// publication. An outbox that is set up cannot switch, because a slot cannot read a publication that
// is newer than itself.
func alterPublicationHint(inst *catalog.Installation, action string) string {
	statement := fmt.Sprintf("ALTER PUBLICATION %s %s", pg.ReadableIdentifier(inst.Outbox.Publication), action)

	switch {
	case hasDedicatedPublication(inst):
		return AsOwner("%s", statement)
	case inst.Outbox.Lifecycle == definition.Proposed:
		return ownPublicationHint(inst)
	default:
		return "others may use the publication, so decide with them whether its owner can run: " + statement
	}
}

// hasDedicatedPublication reports whether only this outbox uses the publication. PostgreSQL does not
// record which slots read a publication, so any publication that setup has not created counts as
// shared.
func hasDedicatedPublication(inst *catalog.Installation) bool {
	return inst.Publication.IsOurs && !PublishesOtherTables(inst)
}

// PublishesOtherTables reports whether the publication includes a table that neither is nor was the outbox's.
func PublishesOtherTables(inst *catalog.Installation) bool {
	ownTables := []decode.TableName{inst.Outbox.Table}
	if inst.Table != nil {
		ownTables = append(ownTables, inst.Table.Partitions...)
	}
	if inst.Renamed != nil {
		ownTables = append(ownTables, inst.Renamed.Name)
	}

	return slices.ContainsFunc(inst.Publication.Tables, func(entry catalog.PublishedTable) bool {
		return !slices.Contains(ownTables, decode.TableName{Schema: entry.Schema, Name: entry.Table})
	})
}

// ownPublicationHint tells the user to set up the outbox with a separate publication. If the slot
// exists already, it could not read a new publication, so a separate slot is needed too.
func ownPublicationHint(inst *catalog.Installation) string {
	if inst.Slot != nil {
		return "give this outbox a --slot and a --publication of its own: others may use the present ones"
	}

	return inst.Outbox.FixCommand(definition.SettingPublication, OwnPublication(inst)) + " # others may use the present one"
}

// OwnPublication suggests a name for a separate publication of an outbox that is not set up yet. It
// returns "" if the present publication is missing or dedicated to the outbox, or if a slot already
// depends on it.
func OwnPublication(inst *catalog.Installation) string {
	outbox := inst.Outbox

	switch {
	case inst.Publication == nil, inst.Slot != nil, hasDedicatedPublication(inst):
		return ""
	case outbox.Publication == outbox.Slot:
		// With the suffix, the name must fit into the 63 bytes of an identifier.
		return fmt.Sprintf("%.56s_events", outbox.Slot)
	default:
		return outbox.Slot
	}
}

// ReplaceEntry returns the fix that replaces the column list and the row filter of the outbox's table. The entry
// is written as in ALTER PUBLICATION, such as "outbox (id, payload) WHERE (shard = 1)".
func ReplaceEntry(inst *catalog.Installation, entry string) string {
	if !PublishesOtherTables(inst) {
		return alterPublicationHint(inst, "SET TABLE "+entry)
	}

	// SET TABLE would take the other tables away from their subscribers.
	return alterPublicationHint(inst, fmt.Sprintf("DROP TABLE %s; ALTER PUBLICATION %s ADD TABLE %s",
		catalog.SQLName(inst.Outbox.Table), pg.ReadableIdentifier(inst.Outbox.Publication), entry))
}

// withRowFilter formats a table for ALTER PUBLICATION, keeping the row filter of its present entry,
// which may be nil. Several outboxes (shards) can divide a table by row filters, and would each
// publish every row without them.
func withRowFilter(table decode.TableName, entry *catalog.PublishedTable) string {
	if entry == nil || entry.RowFilter == nil {
		return catalog.SQLName(table)
	}

	return fmt.Sprintf("%s WHERE (%s)", catalog.SQLName(table), *entry.RowFilter)
}

// publishTableHint returns the fix for a table that is not in the publication.
//
// A common cause is a swap: outbox is renamed to outbox_old, and a new table is named outbox. A
// publication follows the table, not the name, so it then includes only outbox_old. The fix is either
// to publish the new table, or to point the outbox at the renamed one.
func publishTableHint(inst *catalog.Installation) string {
	former := inst.Renamed
	if former == nil {
		return alterPublicationHint(inst, "ADD TABLE "+catalog.SQLName(inst.Outbox.Table))
	}

	formerEntry := inst.Publication.Find(former.Name)
	isShard := formerEntry != nil && formerEntry.RowFilter != nil

	publishNew := publishSuccessorHint(inst, formerEntry)
	followFormer := followRenameHint(inst.Outbox, former)

	switch {
	// No other outbox delivers the new table.
	case !former.IsNameTaken:
		return publishNew

	// Another outbox delivers the new table. Only shards, which have row filters, may share a table.
	case !isShard:
		return followFormer

	// The other outbox is either a shard that has followed the same swap, or that of another service.
	default:
		return fmt.Sprintf("another outbox delivers %s, so decide which table belongs to this one: for %s, run %s; for %s: %s",
			inst.Outbox.Table, former.Name, followFormer, inst.Outbox.Table, publishNew)
	}
}

// publishSuccessorHint returns the fix that publishes the new table with the row filter of the former
// one. A shared publication keeps the former table, because another subscriber may need it.
func publishSuccessorHint(inst *catalog.Installation, formerEntry *catalog.PublishedTable) string {
	entry := withRowFilter(inst.Outbox.Table, formerEntry)

	if hasDedicatedPublication(inst) {
		return alterPublicationHint(inst, "SET TABLE "+entry)
	}

	return alterPublicationHint(inst, "ADD TABLE "+entry)
}

// ReplicaIdentityFix returns the statement that lets any publication replicate deletions from a table.
func ReplicaIdentityFix(table decode.TableName) string {
	return AsOwner("ALTER TABLE %s REPLICA IDENTITY FULL", catalog.SQLName(table))
}
