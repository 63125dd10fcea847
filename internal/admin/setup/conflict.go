package setup

import (
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// A database can have several outboxes, even on one table. This file has the combinations that setup
// refuses.

// refuseConflicts fails if a new outbox could damage another of the database, or be damaged by it.
func refuseConflicts(ctx context.Context, conn *pg.Conn, inst *catalog.Installation, others []definition.Outbox) error {
	proposed := inst.Outbox

	relatives, err := catalog.ReadRelatives(ctx, conn, proposed.Table)
	if err != nil {
		return err
	}
	relatives = append(relatives, proposed.Table) // It may not exist yet.

	for _, other := range others {
		if err := refuseSameName(proposed, other); err != nil {
			return err
		}

		if slices.Contains(relatives, other.Table) {
			if err := refuseSharedRows(ctx, conn, inst, other); err != nil {
				return err
			}
		}
	}

	return refuseUnknownOutboxes(ctx, conn, inst, relatives, others)
}

func refuseSameName(proposed, other definition.Outbox) error {
	switch {
	case other.Slot == proposed.Slot:
		message := fmt.Sprintf("outbox %s is already defined in schema %s", other.Slot, other.StateSchema)

		return fault.NewUsage(message, "pass that schema as --state-schema, or choose another --slot")

	case other.Source == proposed.Source:
		return fault.NewUsage(fmt.Sprintf("outbox %s already has the source %s", other.Slot, other.Source), "choose another --source")

	default:
		return nil
	}
}

// refuseSharedRows applies to an outbox whose table has rows in common with the new one's.
func refuseSharedRows(ctx context.Context, conn *pg.Conn, inst *catalog.Installation, other definition.Outbox) error {
	proposed := inst.Outbox

	// Prune needs the ledger of every outbox that would publish a row.
	if other.StateSchema != proposed.StateSchema {
		message := fmt.Sprintf("table %s has an outbox %s in schema %s, and the outboxes of one table share their state schema",
			other.Table, other.Slot, other.StateSchema)

		return fault.NewUsage(message, "repeat the command with --state-schema "+definition.QuoteShell(other.StateSchema))
	}

	if other.Stream != proposed.Stream {
		return nil
	}

	publication, err := catalog.ReadPublication(ctx, conn, other.Publication)
	if err != nil {
		return err
	}

	// Outboxes with different row filters are shards, which may share a stream. Their owner has to
	// ensure that no row matches both filters.
	ours := rowFilter(inst.Publication, proposed.Table)
	theirs := rowFilter(publication, other.Table)

	if areShards := ours != "" && theirs != "" && ours != theirs; areShards {
		return nil
	}

	// The message ID of an event is its UUID, whichever outbox publishes it.
	message := fmt.Sprintf("outbox %s already publishes the rows of %s to stream %s, which would discard a second copy as a duplicate",
		other.Slot, other.Table, other.Stream)

	return fault.NewUsage(message, "give this outbox a --stream and a --subject of its own")
}

// rowFilter returns "" if the publication is missing, or has no filter for the table.
func rowFilter(publication *catalog.Publication, table decode.TableName) string {
	if publication == nil {
		return ""
	}

	if entry := publication.Find(table); entry != nil && entry.RowFilter != nil {
		return *entry.RowFilter
	}

	return ""
}

// refuseUnknownOutboxes fails if the slot, or a publication of the table, may belong to an outbox whose
// definition the current role cannot read.
func refuseUnknownOutboxes(
	ctx context.Context, conn *pg.Conn, inst *catalog.Installation, tables []decode.TableName, others []definition.Outbox,
) error {
	unreadable, err := definition.UnreadableSchemas(ctx, conn, inst.Outbox)
	if err != nil || len(unreadable) == 0 {
		return err
	}

	publications, err := catalog.ListPublicationsOf(ctx, conn, tables)
	if err != nil {
		return err
	}

	publications = slices.DeleteFunc(publications, func(name string) bool {
		isFromEarlierAttempt := name == inst.Outbox.Publication && inst.Publication != nil && inst.Publication.Owner == inst.Server.Role

		return isFromEarlierAttempt || slices.ContainsFunc(others, func(other definition.Outbox) bool { return other.Publication == name })
	})

	var object string

	switch {
	case len(publications) > 0:
		object = fmt.Sprintf("publication %s of table %s", publications[0], inst.Outbox.Table)
	case inst.Slot != nil:
		object = "slot " + inst.Outbox.Slot
	default:
		return nil
	}

	message := fmt.Sprintf("%s may belong to an outbox in schema %s, which role %s cannot read", object, unreadable[0], inst.Server.Role)
	table := definition.Outbox{StateSchema: unreadable[0]}.DefinitionTable()

	return fault.NewOperator(fault.CodeSchemaPrivileges, message, definition.GrantSQL(table, inst.Server.Role), nil)
}
