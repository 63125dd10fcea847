package setup

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

const (
	createPublicationSQL = `CREATE PUBLICATION %s FOR TABLE %s WITH (publish = 'insert', publish_via_partition_root = true); ` +
		`COMMENT ON PUBLICATION %[1]s IS %[3]s`

	dropPublicationSQL = `DROP PUBLICATION %s`
)

// CreatePublication creates the outbox's publication, and returns [ResultCreated] or
// [ResultExists]. An existing publication that would not deliver events is an error.
func CreatePublication(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (string, error) {
	inst, err := catalog.Inspect(ctx, conn, outbox)
	if err != nil {
		return "", err
	}

	if inst.Publication != nil {
		return ResultExists, rules.Installation(inst).About(fault.ComponentPublication).Fault()
	}

	return creationResult(createPublication(ctx, conn, inst.Outbox))
}

// ReadPublication describes the outbox's publication, and fails if it does not exist.
func ReadPublication(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*catalog.Publication, error) {
	publication, err := catalog.ReadPublication(ctx, conn, outbox.Publication)
	if err == nil && publication == nil {
		message := "publication " + outbox.Publication + " does not exist"

		return nil, fault.NewOperator(fault.CodePublicationMissing, message, outbox.Command("check"), nil)
	}

	return publication, err
}

// DropPublication drops a publication. Slots that use it stay broken even if it is recreated, so it
// refuses one that another outbox has too, or whose slot is being read.
func DropPublication(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	name := outbox.Publication

	others, err := definition.Others(ctx, conn, outbox)
	if err != nil {
		return err
	}

	for _, other := range others {
		if other.Publication == name {
			message := fmt.Sprintf("outbox %s also uses publication %s", other.Slot, name)

			return fault.NewOperator(fault.CodePublicationShared, message, outbox.Command("uninstall --dry-run"), nil)
		}
	}

	if _, err := ReadPublication(ctx, conn, outbox); err != nil {
		return err
	}

	info, err := slot.Read(ctx, conn, outbox.Slot)
	if err != nil {
		return err
	}

	if info.Health() == slot.Usable && info.ActivePID != nil {
		message := fmt.Sprintf("publication %s is in use: process %d is reading slot %s", name, *info.ActivePID, outbox.Slot)

		return fault.NewTransient(message, "stop its forwarders first, or remove the outbox with uninstall", nil)
	}

	if _, err := conn.Exec(ctx, fmt.Sprintf(dropPublicationSQL, pg.QuoteIdentifier(name))); err != nil {
		return explainDenial(fmt.Errorf("drop publication %s: %w", name, err))
	}

	return nil
}

// publicationSQL returns the statements that create the outbox's publication, and mark it as ours.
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

	return fault.NewUsage(message, "as the owner of the table, create it again with its former filter (docs/SCALING.md#shards)")
}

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
