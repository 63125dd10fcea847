package catalog

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// ReadOtherOutboxesOf returns the outboxes, except own, whose table has rows in common with a table. Each has the
// present name of its table. Whatever else their publications include does not count, because forwarders ignore it.
func ReadOtherOutboxesOf(ctx context.Context, conn *pg.Conn, table decode.TableName, own definition.Outbox) ([]definition.Outbox, error) {
	others, err := definition.Others(ctx, conn, own)
	if err != nil || len(others) == 0 {
		return nil, err
	}

	relatives, err := ReadRelatives(ctx, conn, table)
	if err != nil {
		return nil, err
	}
	relatives = append(relatives, table) // It may not exist yet.

	var found []definition.Outbox

	for _, other := range others {
		// The ledger of another state schema must not be read: see [definition.Others].
		if other.StateSchema == own.StateSchema {
			if other.Table, err = presentTable(ctx, conn, other); err != nil {
				return nil, err
			}
		}

		if slices.Contains(relatives, other.Table) {
			found = append(found, other)
		}
	}

	return found, nil
}

// presentTable follows a rename, unless the outbox publishes a new table of the former name.
func presentTable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (decode.TableName, error) {
	renamed, err := ReadRenamedTable(ctx, conn, outbox)
	if renamed == nil {
		return outbox.Table, err
	}

	if entry, err := readEntry(ctx, conn, outbox); err != nil || entry != nil {
		return outbox.Table, err
	}

	return renamed.Name, nil
}

// AreShards reports whether two outboxes have different row filters. Their owner has to ensure that no row
// matches both.
func AreShards(ctx context.Context, conn *pg.Conn, a, b definition.Outbox) (bool, error) {
	var filters []string

	for _, outbox := range []definition.Outbox{a, b} {
		entry, err := readEntry(ctx, conn, outbox)
		if entry == nil || entry.RowFilter == nil {
			return false, err
		}

		filters = append(filters, *entry.RowFilter)
	}

	return filters[0] != filters[1], nil
}

// readEntry returns nil if the outbox's publication is missing, or does not include its table.
func readEntry(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*PublishedTable, error) {
	publication, err := ReadPublication(ctx, conn, outbox.Publication)
	if publication == nil {
		return nil, err
	}

	return publication.Find(outbox.Table), nil
}
