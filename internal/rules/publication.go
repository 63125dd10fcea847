package rules

import (
	"cmp"
	"slices"
	"strings"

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
		if outbox.Lifecycle == definition.Proposed {
			fix = outbox.Command("setup")
		}

		fs.Missing(fault.CodePublicationMissing, fix, "publication %s does not exist in database %s", outbox.Publication, inst.Server.Database)

		return
	}

	fs.checkPublishedOperations(inst)

	if inst.Table == nil {
		// Setup would otherwise create the table, and a slot that never receives its rows.
		if outbox.Lifecycle == definition.Proposed && !publication.AllTables && !hasDedicatedPublication(inst) {
			fs.Fail(fault.CodePublicationTable, ownPublicationHint(inst),
				"publication %s exists, and does not include table %s", publication.Name, outbox.Table)
		}

		return
	}

	// Without publish_via_partition_root, the slot names only the partition of a row. Once the
	// partition has been detached or dropped, nothing shows that its rows were events.
	if inst.Table.IsPartitioned && !publication.ViaPartitionRoot {
		fs.Fail(fault.CodePublicationRoot, alterPublicationHint(inst, "SET (publish_via_partition_root = true)"),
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

	fs.checkRequiredColumnsPublished(inst)
}

func (fs *Findings) checkRequiredColumnsPublished(inst *catalog.Installation) {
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
	fix := alterPublicationHint(inst, "SET (publish = 'insert')")

	if slices.Contains(operations, "insert") {
		level = LevelWarn

		// Decoding the other operations costs less than the events that a new slot could lose.
		if !hasDedicatedPublication(inst) {
			fix = "keep this publication after the slot is created: others may use it, and a slot cannot switch to a newer one"
		}
	}

	published := cmp.Or(strings.Join(operations, ", "), "nothing")
	fs.Add(level, fault.CodePublicationPublish, fix,
		"publication %s publishes %s; expected insert only", inst.Outbox.Publication, published)
}

// checkColumnPublished reports a required column that the publication omits, because it is generated
// or is not in the column list.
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
		fix = alterPublicationHint(inst, "SET (publish_generated_columns = stored)")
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

// describeSwap returns the part of a message that names the former table, or "" if there is none.
func describeSwap(inst *catalog.Installation) string {
	if inst.Renamed == nil {
		return ""
	}

	return ", and the former table is now " + inst.Renamed.Name.String()
}
