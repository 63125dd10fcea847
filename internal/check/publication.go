package check

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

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
	if inst.Table == nil {
		return
	}

	fs.checkPublishedOperations(outbox, publication.Publish)

	publishedAs := outbox.Table
	if inst.Table.IsPartitioned && !publication.ViaPartitionRoot {
		fs.warn(fault.CodePublicationRoot, alterPublication(outbox, "SET (publish_via_partition_root = true)"),
			"publication %s publishes the partitions of %s, not the table itself", publication.Name, outbox.Table)

		// The catalog then lists only partitions, so without one there is nothing to compare.
		if len(inst.Table.Partitions) == 0 {
			return
		}
		publishedAs = inst.Table.Partitions[0]
	}

	entry := publication.Find(publishedAs)
	if entry == nil {
		fs.fail(fault.CodePublicationTable, alterPublication(outbox, "ADD TABLE "+catalog.SQLName(outbox.Table)),
			"publication %s does not include table %s; after the fix, outbox-cdc recover publishes the missed rows",
			publication.Name, outbox.Table)
		return
	}

	for _, required := range requiredColumns(outbox) {
		fs.checkColumnPublished(inst, entry, required)
	}

	if replay := outbox.Table.Replay(); publication.Find(replay) == nil {
		fs.warn(fault.CodePublicationReplay, alterPublication(outbox, "ADD TABLE "+catalog.SQLName(replay)),
			"publication %s does not include table %s: events cannot be republished", publication.Name, replay)
	}
}

func (fs *Findings) checkPublishedOperations(outbox config.Outbox, operations []string) {
	if slices.Equal(operations, []string{"insert"}) {
		return
	}

	level := LevelFail
	if slices.Contains(operations, "insert") {
		level = LevelWarn
	}

	published := cmp.Or(strings.Join(operations, ", "), "nothing")
	fs.add(level, fault.CodePublicationPublish, alterPublication(outbox, "SET (publish = 'insert')"),
		"publication %s publishes %s; expected insert only", outbox.Publication, published)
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
		fix = alterPublication(outbox, "SET (publish_generated_columns = stored)")
	case column.Generated == catalog.GeneratedStored:
		fix = fmt.Sprintf("ALTER TABLE %s ALTER COLUMN %s DROP EXPRESSION",
			catalog.SQLName(outbox.Table), pg.ReadableIdentifier(column.Name))
	case column.Generated == catalog.GeneratedVirtual:
		fix = required.remapHint()
	default:
		fix = resetPublishedTables(outbox)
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
			fs.warn(fault.CodePublicationRowFilter, resetPublishedTables(inst.Outbox),
				"publication %s includes only the rows of %s that match %s: it does not deliver the others",
				inst.Publication.Name, table.Name, *table.RowFilter)
		}
	}
}

// resetPublishedTables returns the statement that removes column lists and row filters.
func resetPublishedTables(outbox config.Outbox) string {
	replay := outbox.Table.Replay()

	return alterPublication(outbox, fmt.Sprintf("SET TABLE %s, %s", catalog.SQLName(outbox.Table), catalog.SQLName(replay)))
}

func alterPublication(outbox config.Outbox, action string) string {
	return fmt.Sprintf("ALTER PUBLICATION %s %s", pg.ReadableIdentifier(outbox.Publication), action)
}
