package rules

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// generatedColumnsVersion is the first version of PostgreSQL that can publish generated columns.
const generatedColumnsVersion = 18

// checkPublication reports a publication that would keep inserts into the outbox table, or some of
// their columns, from the slot. The server omits those silently.
func (fs *Findings) checkPublication(inst *catalog.Installation) {
	outbox := inst.Outbox
	publication := inst.Publication

	if publication == nil {
		fix := outbox.Command("publication create") + " # as the owner"
		if outbox.Phase == definition.Proposed {
			fix = outbox.Command("setup")
		}

		fs.Missing(fault.CodePublicationMissing, fix, "publication %s does not exist in database %s", outbox.Publication, inst.Server.Database)

		return
	}

	fs.checkPublishedOperations(inst)

	if inst.Table == nil {
		// Setup would otherwise create the table, and a slot that never receives its rows.
		if outbox.Phase == definition.Proposed && !publication.AllTables && !mayAlterPublication(inst) {
			fs.Fail(fault.CodePublicationTable, ownPublicationHint(inst),
				"publication %s exists, and does not include table %s", publication.Name, outbox.Table)
		}

		return
	}

	// Without publish_via_partition_root, the slot names only the partition of a row. Once that has
	// been detached or dropped, nothing shows that its rows were events.
	if inst.Table.IsPartitioned && !publication.ViaPartitionRoot {
		fs.Fail(fault.CodePublicationRoot, alterPublication(inst, "SET (publish_via_partition_root = true)"),
			"publication %s publishes the partitions of %s; expected publish_via_partition_root = true",
			publication.Name, outbox.Table)
		return
	}

	if publication.Find(outbox.Table) == nil {
		fs.Fail(fault.CodePublicationTable, publishTableHint(inst),
			"publication %s does not include table %s%s; after the fix, recover publishes the missed rows",
			publication.Name, outbox.Table, describeSwap(inst))
		return
	}

	fs.checkColumnsPublished(inst)
}

func (fs *Findings) checkColumnsPublished(inst *catalog.Installation) {
	entry := inst.Publication.Find(inst.Outbox.Table)
	if entry == nil {
		return
	}

	for _, required := range requiredColumns(inst.Outbox) {
		fs.checkColumnPublished(inst, entry, required)
	}
}

// checkPublishedOperations fails if inserts are not published, and warns if other operations are
// too. Only inserts are events, so the others are decoded in vain.
func (fs *Findings) checkPublishedOperations(inst *catalog.Installation) {
	operations := inst.Publication.Publish
	if slices.Equal(operations, []string{"insert"}) {
		return
	}

	level := LevelFail
	fix := alterPublication(inst, "SET (publish = 'insert')")

	if slices.Contains(operations, "insert") {
		level = LevelWarn

		// Decoding the other operations costs less than the events that a new slot could lose.
		if !mayAlterPublication(inst) {
			fix = "keep it once the slot exists: others may use it, and a slot cannot use a newer publication"
		}
	}

	published := cmp.Or(strings.Join(operations, ", "), "nothing")
	fs.Add(level, fault.CodePublicationPublish, fix,
		"publication %s publishes %s; expected insert only", inst.Outbox.Publication, published)
}

func (fs *Findings) checkColumnPublished(inst *catalog.Installation, entry *catalog.PublishedTable, required requiredColumn) {
	column := inst.Table.Column(required.name)
	if column == nil {
		return // checkColumnExists reports it.
	}

	// Older servers may list a generated column although they never publish it.
	supportsGenerated := inst.Server.MajorVersion >= generatedColumnsVersion
	isListed := entry.Columns == nil || slices.Contains(entry.Columns, column.Name)
	isPublishable := column.Generated == "" || supportsGenerated
	if isListed && isPublishable {
		return
	}

	outbox := inst.Outbox

	var fix string
	switch {
	case column.Generated == catalog.GeneratedStored && supportsGenerated:
		fix = alterPublication(inst, "SET (publish_generated_columns = stored)")
	case column.Generated == catalog.GeneratedStored:
		fix = AsOwner("ALTER TABLE %s ALTER COLUMN %s DROP EXPRESSION",
			catalog.SQLName(outbox.Table), pg.ReadableIdentifier(column.Name))
	case column.Generated == catalog.GeneratedVirtual:
		fix = required.remapHint(outbox)
	default:
		fix = ReplaceEntry(inst, withRowFilter(outbox.Table, entry))
	}

	fs.Fail(fault.CodePublicationColumns, fix,
		"publication %s omits column %s, which is required for %s", outbox.Publication, column.Name, required.field)
}

// The following code words the fixes that change a publication. ALTER PUBLICATION affects every subscriber,
// and an outbox may have been set up on a publication that another program reads too:
//
//	the publication is    the outbox is   the fix is
//	this outbox's alone   either          the statement
//	possibly shared       proposed        a publication of its own
//	possibly shared       stored          the statement, once the other subscribers agree
//
// A stored outbox has to keep its publication, because a slot cannot read one that is newer.

// alterPublication returns the fix for an action of ALTER PUBLICATION, such as "ADD TABLE outbox".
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

// ownPublicationHint tells a proposed outbox to leave a shared publication. A slot that exists
// could not read the new one.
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

// ReplaceEntry returns the fix that replaces the column list and the row filter of the outbox's table. The entry
// is written as in ALTER PUBLICATION, such as "outbox (id, payload) WHERE (shard = 1)".
func ReplaceEntry(inst *catalog.Installation, entry string) string {
	if !PublishesOtherTables(inst) {
		return alterPublication(inst, "SET TABLE "+entry)
	}

	// SET TABLE would take the other tables away from their subscribers.
	return alterPublication(inst, fmt.Sprintf("DROP TABLE %s; ALTER PUBLICATION %s ADD TABLE %s",
		catalog.SQLName(inst.Outbox.Table), pg.ReadableIdentifier(inst.Outbox.Publication), entry))
}

// withRowFilter returns a table for ALTER PUBLICATION, with the row filter of an entry, which may be nil. Without
// its filter, each shard would publish every row.
func withRowFilter(table decode.TableName, entry *catalog.PublishedTable) string {
	if entry == nil || entry.RowFilter == nil {
		return catalog.SQLName(table)
	}

	return fmt.Sprintf("%s WHERE (%s)", catalog.SQLName(table), *entry.RowFilter)
}
