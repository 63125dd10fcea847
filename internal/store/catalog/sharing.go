package catalog

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// ReadOtherOutboxesOf returns the outboxes other than own that are defined on a table, on one of its
// partitions, or on a table of which it is a partition. Such outboxes would publish and delete the
// same rows, unless [areShards] is true of them.
//
// If the table of an outbox in the same state schema has been renamed, the result has the new name.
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
		// Following a rename queries the outbox's state schema. Another state schema may belong to an
		// untrusted role, whose code such a query could run.
		if other.StateSchema == own.StateSchema {
			if other.Table, err = currentTableName(ctx, conn, other); err != nil {
				return nil, err
			}
		}

		if slices.Contains(relatives, other.Table) {
			found = append(found, other)
		}
	}

	return found, nil
}

// currentTableName returns the name of an outbox's table after any rename. If the publication
// includes a new table under the former name, that table has replaced the renamed one, and the name
// stays.
func currentTableName(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (decode.TableName, error) {
	renamed, err := ReadRenamedTable(ctx, conn, outbox)
	if renamed == nil {
		return outbox.Table, err
	}

	if entry, err := readPublishedTable(ctx, conn, outbox); err != nil || entry != nil {
		return outbox.Table, err
	}

	return renamed.Name, nil
}

// areShards reports whether two outboxes divide a table between them, which is assumed if their
// publications have different row filters. The user has to ensure that no row matches both filters.
func areShards(ctx context.Context, conn *pg.Conn, a, b definition.Outbox) (bool, error) {
	var filters []string

	for _, outbox := range []definition.Outbox{a, b} {
		entry, err := readPublishedTable(ctx, conn, outbox)
		if entry == nil || entry.RowFilter == nil {
			return false, err
		}

		filters = append(filters, *entry.RowFilter)
	}

	return filters[0] != filters[1], nil
}

// readPublishedTable returns nil if the outbox's publication is missing, or does not include its table.
func readPublishedTable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*PublishedTable, error) {
	publication, err := ReadPublication(ctx, conn, outbox.Publication)
	if publication == nil {
		return nil, err
	}

	return publication.Find(outbox.Table), nil
}

// relativesSQL takes the schema ($1) and name ($2) of the table.
const relativesSQL = `
	WITH target AS (
		SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace(quote_ident($1)) AND relname = $2
	)
	SELECT nspname::text AS schema, relname::text AS name
	FROM target,
	     LATERAL (SELECT target.oid
	              UNION SELECT relid FROM pg_partition_tree(target.oid)
	              UNION SELECT pg_partition_ancestors(target.oid)) relative (oid)
	JOIN pg_class c ON c.oid = relative.oid
	JOIN pg_namespace n ON n.oid = relnamespace`

// ReadRelatives returns the tables that have rows in common with a table: itself, its partitions, and
// the tables of which it is a partition.
func ReadRelatives(ctx context.Context, conn *pg.Conn, table decode.TableName) ([]decode.TableName, error) {
	return queryAll[decode.TableName](ctx, conn, "list partitions of "+table.String(), relativesSQL, table.Schema, table.Name)
}

// TablePeer is another outbox that publishes rows of an outbox's table.
type TablePeer struct {
	definition.Outbox

	// IsShard means that the two outboxes have different row filters.
	IsShard bool
}

// ReadTablePeers returns the other outboxes that publish rows of the outbox's table.
func ReadTablePeers(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) ([]TablePeer, error) {
	others, err := ReadOtherOutboxesOf(ctx, conn, outbox.Table, outbox)
	if err != nil {
		return nil, err
	}

	peers := make([]TablePeer, len(others))

	for i, other := range others {
		peers[i].Outbox = other
		if peers[i].IsShard, err = areShards(ctx, conn, outbox, other); err != nil {
			return nil, err
		}
	}

	return peers, nil
}
