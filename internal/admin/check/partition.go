package check

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// defaultPartitionSQL selects the name and the constraint of the default partition of a table that is
// partitioned by range. With partitioning by list, the default partition is an ordinary place for
// rows.
const defaultPartitionSQL = `
	SELECT partdefid::regclass::text, coalesce(pg_get_partition_constraintdef(partdefid), 'true')
	FROM pg_partitioned_table
	WHERE partrelid = to_regclass($1) AND partstrat = 'r' AND partdefid <> 0`

// partitionHasRowsSQL reads a partition through its parent, because the role may have no privilege on the partition itself.
const partitionHasRowsSQL = `SELECT EXISTS (SELECT FROM %s WHERE %s)`

// checkDefaultPartition warns before someone empties the default partition in the usual way, by inserting its rows
// into the table again.
func (fs *report) checkDefaultPartition(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	var name, constraint string

	err := conn.QueryRow(ctx, defaultPartitionSQL, outbox.Table.Sanitize()).Scan(&name, &constraint)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("look up the default partition of %s: %w", outbox.Table, err)
	}

	var hasRows bool
	if err := conn.QueryRow(ctx, fmt.Sprintf(partitionHasRowsSQL, outbox.Table.Sanitize(), constraint)).Scan(&hasRows); err != nil {
		return fmt.Errorf("read partition %s: %w", name, err)
	}

	if hasRows {
		fs.Warn(fault.CodeTableDefaultPartition,
			"move them to a standalone table, and then attach that: see \"Rows in the default partition\" in docs/SCALING.md",
			"the default partition %s has rows: moving them to an attached partition, as pg_partman does, publishes them again", name)
	}

	return nil
}
