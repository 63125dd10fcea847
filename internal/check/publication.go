package check

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// generatedColumnsVersion is the first version of PostgreSQL that can publish generated columns.
const generatedColumnsVersion = 18

func (fs *Findings) checkPublication(inst *catalog.Installation) {
	outbox := inst.Outbox
	publication := inst.Publication

	if publication == nil {
		fs.fail(fault.CodePublicationMissing, hintSetup,
			"publication %s does not exist in database %s%s", outbox.Publication, inst.Server.Database, suggestSlots(inst))
		return
	}

	fs.checkPublishedOperations(inst)

	if inst.Table == nil {
		// Setup would otherwise create the table, and a slot that never receives its rows.
		if !publication.AllTables && mayBeShared(inst) {
			fs.fail(fault.CodePublicationTable, ownPublicationHint(inst),
				"publication %s exists, and does not include table %s", publication.Name, outbox.Table)
		}

		return
	}

	publishedAs := outbox.Table
	if inst.Table.IsPartitioned && !publication.ViaPartitionRoot {
		fs.warn(fault.CodePublicationRoot, alterPublication(inst, "SET (publish_via_partition_root = true)"),
			"publication %s publishes the partitions of %s, not the table itself", publication.Name, outbox.Table)

		// The catalog then lists only partitions, so without one there is nothing to compare.
		if len(inst.Table.Partitions) == 0 {
			return
		}
		publishedAs = inst.Table.Partitions[0]
	}

	entry := publication.Find(publishedAs)
	if entry == nil {
		fs.fail(fault.CodePublicationTable, alterPublication(inst, "ADD TABLE "+catalog.SQLName(outbox.Table)),
			"publication %s does not include table %s; after the fix, outbox-cdc recover publishes the missed rows",
			publication.Name, outbox.Table)
		return
	}

	for _, required := range requiredColumns(outbox) {
		fs.checkColumnPublished(inst, entry, required)
	}
}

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
		if mayBeShared(inst) {
			fix = "keep it once the slot exists: others may use it, and a slot cannot use a newer publication"
		}
	}

	published := cmp.Or(strings.Join(operations, ", "), "nothing")
	fs.add(level, fault.CodePublicationPublish, fix,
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
		fix = fmt.Sprintf("ALTER TABLE %s ALTER COLUMN %s DROP EXPRESSION",
			catalog.SQLName(outbox.Table), pg.ReadableIdentifier(column.Name))
	case column.Generated == catalog.GeneratedVirtual:
		fix = required.remapHint()
	default:
		fix = resetPublishedTables(inst)
	}

	fs.fail(fault.CodePublicationColumns, fix,
		"publication %s omits column %s, which is required for %s", outbox.Publication, column.Name, required.field)
}

// checkRowFilters only warns, because row filters are also how an outbox is sharded.
func (fs *Findings) checkRowFilters(inst *catalog.Installation) {
	if inst.Publication == nil {
		return
	}

	for _, table := range inst.Publication.Tables {
		if table.RowFilter != nil {
			fs.warn(fault.CodePublicationRowFilter, resetPublishedTables(inst),
				"publication %s includes only the rows of %s that match %s: it does not deliver the others",
				inst.Publication.Name, table.Name, *table.RowFilter)
		}
	}
}

// resetPublishedTables returns the fix that removes column lists and row filters.
func resetPublishedTables(inst *catalog.Installation) string {
	return alterPublication(inst, "SET TABLE "+catalog.SQLName(inst.Outbox.Table))
}

// alterPublication returns the statement that changes the publication, unless that could affect
// another subscriber. The outbox then needs a publication of its own.
func alterPublication(inst *catalog.Installation, action string) string {
	if mayBeShared(inst) {
		return ownPublicationHint(inst)
	}

	return fmt.Sprintf("ALTER PUBLICATION %s %s", pg.ReadableIdentifier(inst.Outbox.Publication), action)
}

func ownPublicationHint(inst *catalog.Installation) string {
	outbox := inst.Outbox

	// Two outboxes cannot share a slot either.
	other, hasOneTable := inst.Publication.OnlyTable()
	if inst.Slot != nil && hasOneTable && other != outbox.Table {
		return fmt.Sprintf("repeat the command with --table %s, or give a second outbox its own --slot and --publication",
			config.QuoteShell(other.String()))
	}

	name := outbox.Slot
	if name == outbox.Publication {
		name = fmt.Sprintf("%.56s_events", name)
	}

	hint := "outbox-cdc setup --publication " + name + " # others may use the present one; pass this flag to every command"
	if inst.Slot != nil {
		hint += "; recover must then replace the slot, which loses undelivered events whose rows were deleted"
	}

	return hint
}

// mayBeShared reports whether the publication seems to serve more than this outbox. PostgreSQL does
// not record which slots read a publication.
func mayBeShared(inst *catalog.Installation) bool {
	outbox := inst.Outbox

	ownTables := []decode.TableName{outbox.Table}
	if inst.Table != nil {
		ownTables = append(ownTables, inst.Table.Partitions...)
	}

	hasOtherTables := slices.ContainsFunc(inst.Publication.Tables, func(entry catalog.PublishedTable) bool {
		return !slices.Contains(ownTables, decode.TableName{Schema: entry.Schema, Name: entry.Table})
	})
	hasOtherSlots := slices.ContainsFunc(inst.Alternatives.Slots, func(slot string) bool { return slot != outbox.Slot })
	isNamedAfterSlot := outbox.Publication == outbox.Slot

	return inst.Publication.AllTables || hasOtherTables || (hasOtherSlots && !isNamedAfterSlot)
}
