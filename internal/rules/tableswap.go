package rules

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// A table is often replaced by a swap: outbox is renamed to outbox_old, and a new table is named
// outbox. A publication follows the table, not the name, so it then includes only outbox_old. The
// fix is either to publish the new table, or to make the outbox follow the former one.

// publishTableHint returns the fix for a table that is not in the publication.
func publishTableHint(inst *catalog.Installation) string {
	former := inst.Renamed
	if former == nil {
		return alterPublication(inst, "ADD TABLE "+catalog.SQLName(inst.Outbox.Table))
	}

	formerEntry := inst.Publication.Find(former.Name)
	isShard := formerEntry != nil && formerEntry.RowFilter != nil

	publishNew := publishSuccessorHint(inst, formerEntry)
	followFormer := followRenameHint(inst.Outbox, former)

	switch {
	// No other outbox delivers the new table.
	case !former.IsNameTaken:
		return publishNew

	// Another one does, and only shards may share a table.
	case !isShard:
		return followFormer

	// The other outbox is either a shard that has followed the same swap, or that of another service.
	default:
		return fmt.Sprintf("another outbox delivers %s, so decide which table belongs to this one: for %s, run %s; for %s: %s",
			inst.Outbox.Table, former.Name, followFormer, inst.Outbox.Table, publishNew)
	}
}

// publishSuccessorHint returns the fix that publishes the new table with the row filter of the former
// one. That stays in a shared publication, because another subscriber may need it.
func publishSuccessorHint(inst *catalog.Installation, formerEntry *catalog.PublishedTable) string {
	entry := withRowFilter(inst.Outbox.Table, formerEntry)

	if mayAlterPublication(inst) {
		return alterPublication(inst, "SET TABLE "+entry)
	}

	return alterPublication(inst, "ADD TABLE "+entry)
}

// describeSwap returns the part of a message that names the former table, or "" if there is none.
func describeSwap(inst *catalog.Installation) string {
	if inst.Renamed == nil {
		return ""
	}

	return ", whose predecessor is now " + inst.Renamed.Name.String()
}
