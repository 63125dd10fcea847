package setup

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

const (
	createPublicationSQL = `CREATE PUBLICATION %s FOR TABLE %s WITH (publish = 'insert', publish_via_partition_root = true); ` +
		`COMMENT ON PUBLICATION %[1]s IS %[3]s`

	dropPublicationSQL = `DROP PUBLICATION %s`
)

// planPublication plans the publication, which tells PostgreSQL to send the inserts into the outbox
// table through the replication slot. An existing publication is adopted unchanged.
func planPublication(inst *catalog.Installation) *Action {
	name := inst.Outbox.Publication
	if inst.Publication != nil {
		return existing(PartPublication, name)
	}

	return &Action{Part: PartPublication, Name: name, Result: ResultMissing, SQL: publicationSQL(inst.Outbox) + ";\n"}
}

func createPublication(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	if err := refuseUnfilteredShard(ctx, conn, outbox); err != nil {
		return err
	}

	// The error quotes the statement so that a role with more privileges can run it.
	sql := publicationSQL(outbox)
	if _, err := conn.Exec(ctx, sql); err != nil {
		return explainDenial(fmt.Errorf("%s: %w", sql, err))
	}

	return nil
}

// publicationSQL returns the statements that create the outbox's publication, with the comment by
// which an uninstall recognizes that setup has created it.
func publicationSQL(outbox definition.Outbox) string {
	return fmt.Sprintf(createPublicationSQL,
		pg.QuoteIdentifier(outbox.Publication), outbox.Table.Sanitize(), pg.QuoteLiteral(catalog.PublicationComment))
}

// refuseUnfilteredShard fails if other outboxes publish the same table. Such shards divide the rows by
// the row filters of their publications. Setup knows no filter, so its publication would repeat their rows.
func refuseUnfilteredShard(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	others, err := catalog.ReadOtherOutboxesOf(ctx, conn, outbox.Table, outbox)
	if err != nil || len(others) == 0 {
		return err
	}

	message := fmt.Sprintf("publication %s needs a row filter, because outbox %s publishes rows of %s too",
		outbox.Publication, others[0].Slot, outbox.Table)

	return fault.NewUsage(message, "as the owner of the table, create it again with its former filter (docs/guides/scale.md#shard-the-outbox)")
}
