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

// refuseConflicts fails if a new outbox clashes with another outbox of the database. Two outboxes must
// not share a name or a source. Nor may they publish the same rows, because one could prune a row that
// the other has yet to deliver.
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
	}

	if err := refuseSharedRows(ctx, conn, proposed); err != nil {
		return err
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

// refuseSharedRows fails if another outbox publishes the same table, unless both are shards: outboxes
// whose publications divide the rows with row filters.
func refuseSharedRows(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	others, err := catalog.ReadTablePeers(ctx, conn, outbox)
	if err != nil {
		return err
	}

	for _, other := range others {
		if !other.IsShard {
			message := fmt.Sprintf("outbox %s already publishes the rows of %s, and a row belongs to one outbox", other.Slot, other.Table)
			hint := "check --slot, or give this outbox a --table of its own; " +
				"for a second stream with the same events, use a JetStream mirror or source; " + replacementHint(other.Outbox)

			return fault.NewUsage(message, hint)
		}

		// Prune evaluates the row filters of the other shards, so it has to trust their definitions.
		if other.StateSchema != outbox.StateSchema {
			message := fmt.Sprintf("table %s has a shard %s in schema %s, and the shards of one table share their state schema",
				other.Table, other.Slot, other.StateSchema)

			return fault.NewUsage(message, "repeat the command with --state-schema "+definition.QuoteShell(other.StateSchema))
		}
	}

	return nil
}

// replacementHint says how to replace an outbox without losing or repeating an event.
func replacementHint(outbox definition.Outbox) string {
	return fmt.Sprintf("to replace outbox %s: stop the producers, run %s, uninstall it, run setup --backfill none with the new settings, "+
		"and resume (docs/guides/change-an-outbox.md#replace-an-outbox)", outbox.Slot, outbox.Command("wait"))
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
