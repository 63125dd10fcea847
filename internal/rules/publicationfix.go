package rules

import (
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// This file words the fixes for a publication. ALTER PUBLICATION affects every subscriber, and an
// outbox may have been set up on a publication that another program reads too. So a fix is a plain
// statement only if the publication is this outbox's alone.

// ReplaceEntry returns the fix that replaces the column list and the row filter of the outbox's table. The entry
// is written as in ALTER PUBLICATION.
func ReplaceEntry(inst *catalog.Installation, entry string) string {
	if !PublishesOtherTables(inst) {
		return alterPublication(inst, "SET TABLE "+entry)
	}

	// SET TABLE would take the other tables away from their subscribers.
	return alterPublication(inst, fmt.Sprintf("DROP TABLE %s; ALTER PUBLICATION %s ADD TABLE %s",
		catalog.SQLName(inst.Outbox.Table), pg.ReadableIdentifier(inst.Outbox.Publication), entry))
}

// alterPublication returns the statement that changes the publication, unless that could affect another
// subscriber. A new outbox then gets a publication of its own. A slot cannot move to a newer one, so for a stored
// outbox the decision is the operator's.
func alterPublication(inst *catalog.Installation, action string) string {
	statement := fmt.Sprintf("ALTER PUBLICATION %s %s", pg.ReadableIdentifier(inst.Outbox.Publication), action)

	switch {
	case mayAlterPublication(inst):
		return AsOwner("%s", statement)
	case inst.Outbox.Phase == definition.Proposed:
		return ownPublicationHint(inst)
	default:
		return "others may use the publication, so decide with them whether its owner can run: " + statement
	}
}

func ownPublicationHint(inst *catalog.Installation) string {
	if inst.Slot != nil {
		return "give this outbox a --slot and a --publication of its own: others may use the present ones"
	}

	return inst.Outbox.FixCommand(definition.SettingPublication, OwnPublication(inst)) + " # others may use the present one"
}

// OwnPublication returns another name for the publication of a proposed outbox, or "" if the present one can be
// changed instead, or a slot depends on it.
func OwnPublication(inst *catalog.Installation) string {
	outbox := inst.Outbox

	switch {
	case inst.Publication == nil, inst.Slot != nil, mayAlterPublication(inst):
		return ""
	case outbox.Publication == outbox.Slot:
		// With the suffix, the name must fit into the 63 bytes of an identifier.
		return fmt.Sprintf("%.56s_events", outbox.Slot)
	default:
		return outbox.Slot
	}
}

// mayAlterPublication reports whether the publication is this outbox's alone. PostgreSQL does not record which
// slots read a publication, so one that setup has not created may always have another subscriber.
func mayAlterPublication(inst *catalog.Installation) bool {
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

// publishTableHint returns the fix for a table that is not in the publication.
//
// That may be due to a swap: outbox was renamed to outbox_old, and a new table was named outbox. The
// publication follows the table, not the name, so it now includes only outbox_old.
func publishTableHint(inst *catalog.Installation) string {
	renamed := inst.Renamed
	if renamed == nil {
		return alterPublication(inst, "ADD TABLE "+catalog.SQLName(inst.Outbox.Table))
	}

	action := "ADD TABLE "
	if mayAlterPublication(inst) {
		action = "SET TABLE "
	}

	publish := alterPublication(inst, action+withRowFilter(inst.Outbox.Table, inst.Publication.Find(renamed.Name)))
	if !renamed.IsNameTaken {
		return publish
	}

	// Only shards may share a table.
	if entry := inst.Publication.Find(renamed.Name); entry == nil || entry.RowFilter == nil {
		return followRenameHint(inst.Outbox, renamed)
	}

	// The other outbox is either a shard that has followed the same swap, or that of another service.
	return fmt.Sprintf("another outbox delivers %s, so decide which table belongs to this one: for %s, run %s; for %[1]s: %[4]s",
		inst.Outbox.Table, renamed.Name, followRenameHint(inst.Outbox, renamed), publish)
}

// withRowFilter returns a table for ALTER PUBLICATION, with the row filter of an entry, which may be nil. Without
// its filter, each shard would publish every row.
func withRowFilter(table decode.TableName, entry *catalog.PublishedTable) string {
	if entry == nil || entry.RowFilter == nil {
		return catalog.SQLName(table)
	}

	return fmt.Sprintf("%s WHERE (%s)", catalog.SQLName(table), *entry.RowFilter)
}
