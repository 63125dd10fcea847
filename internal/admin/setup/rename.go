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
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// After ALTER TABLE ... RENAME, an update gives the definition the new name. This file makes sure
// that a table is still the same one, and records the former names of columns: rows that were written
// before the rename are still in the slot under those.

// followRenames completes an updated definition with the schema of its table and the former names of its columns.
// It fails if the table is another one.
func followRenames(ctx context.Context, conn *pg.Conn, stored, updated definition.Outbox) (_ definition.Outbox, err error) {
	if updated.Table != stored.Table {
		if updated.Table, err = resolveRenamedTable(ctx, conn, stored, updated.Table); err != nil {
			return updated, err
		}

		if err := refuseSharedRows(ctx, conn, updated); err != nil {
			return updated, err
		}
	}

	table, err := catalog.ReadTable(ctx, conn, updated.Table)
	if table != nil {
		updated.Columns.FormerColumns = formerColumns(stored.Columns, updated.Columns, table)
	}

	return updated, err
}

// resolveRenamedTable returns the qualified name of the requested table, which must be the outbox's own table
// under a new name: the record of delivered events would not be valid for any other.
func resolveRenamedTable(ctx context.Context, conn *pg.Conn, stored definition.Outbox, requested decode.TableName) (decode.TableName, error) {
	state, err := ledger.New(conn, stored).Source.State(ctx)
	if err != nil {
		return requested, err
	}

	renamed, err := catalog.ReadRenamedTable(ctx, conn, stored)
	if err != nil {
		return requested, err
	}

	message := fmt.Sprintf("the table of outbox %s cannot be changed from %s to %s, which is another table", stored.Slot, stored.Table, requested)

	if renamed != nil {
		if requested == renamed.Name || requested == (decode.TableName{Name: renamed.Name.Name}) {
			return renamed.Name, nil
		}

		return requested, fault.NewUsage(message, stored.CommandLine("setup --update").With(definition.SettingTable, renamed.Name.String()).String())
	}

	former, err := catalog.ReadTable(ctx, conn, stored.Table)
	if err != nil {
		return requested, err
	}

	// If the outbox was set up with the SQL of setup --dry-run, the table's OID is not recorded until a
	// forwarder has run. The publication follows a rename, so it identifies the table instead.
	if former == nil && state.Table.OID == 0 {
		if requested, err = catalog.ResolveTable(ctx, conn, requested); err != nil {
			return requested, err
		}

		publication, err := catalog.ReadPublication(ctx, conn, stored.Publication)
		if err != nil || (publication != nil && publication.Find(requested) != nil) {
			return requested, err
		}
	}

	return requested, fault.NewUsage(message, replacementHint(stored))
}

// formerColumns returns the names under which the slot may hold the columns of an updated mapping.
func formerColumns(stored, updated decode.Mapping, table *catalog.Table) map[string][]string {
	former := map[string][]string{}

	for _, after := range updated.Columns() {
		i := slices.IndexFunc(stored.Columns(), func(before decode.ExtraColumn) bool { return before.Name == after.Name })
		if i < 0 {
			continue
		}

		oldName := stored.Columns()[i].Column
		olderNames := stored.FormerColumns[after.Name]

		// A rename is proven by the column's number, which is unknown for a column that was added
		// after setup. So it also counts if the old column is gone, except for the event ID.
		isRenamed := table.RenamedColumn(stored, after.Name) == after.Column
		isSuperseded := table.Column(oldName) == nil && after.Name != decode.FieldEventID.String()

		switch {
		case after.Column == oldName && len(olderNames) > 0:
			former[after.Name] = olderNames
		case after.Column != oldName && (isRenamed || isSuperseded):
			former[after.Name] = append(slices.Clone(olderNames), oldName)
		}
	}

	return former
}
