package setup

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

const (
	createPublicationSQL = `CREATE PUBLICATION %s FOR TABLE %s WITH (publish = 'insert', publish_via_partition_root = true)`
	dropPublicationSQL   = `DROP PUBLICATION %s`
)

// CreatePublication creates the outbox's publication, and returns [ResultCreated] or
// [ResultExists]. An existing publication that would not deliver events is an error.
func CreatePublication(ctx context.Context, conn *pg.Conn, outbox config.Outbox) (string, error) {
	inst, err := catalog.Inspect(ctx, conn, outbox)
	if err != nil {
		return "", err
	}

	if inst.Publication != nil {
		return ResultExists, check.Installation(inst).About(fault.ComponentPublication).Fault()
	}

	action := planPublication(conn, inst)
	if err := action.apply(ctx); err != nil {
		return "", err
	}

	return action.Result, nil
}

// DropPublication drops a publication. Slots that use it stay broken even if it is recreated.
func DropPublication(ctx context.Context, conn *pg.Conn, name string) error {
	if _, err := conn.Exec(ctx, fmt.Sprintf(dropPublicationSQL, pg.QuoteIdentifier(name))); err != nil {
		return explainDenial(fmt.Errorf("drop publication %s: %w", name, err))
	}

	return nil
}

func planPublication(conn *pg.Conn, inst *catalog.Installation) *Action {
	name := inst.Outbox.Publication
	if inst.Publication != nil {
		return existing(PartPublication, name)
	}

	table := inst.Outbox.Table
	sql := fmt.Sprintf(createPublicationSQL, pg.QuoteIdentifier(name), table.Sanitize())

	return &Action{
		Part:   PartPublication,
		Name:   name,
		Result: ResultMissing,
		SQL:    sql + ";\n",
		create: func(ctx context.Context) error {
			// The error quotes the statement so that a role with more privileges can run it.
			if _, err := conn.Exec(ctx, sql); err != nil {
				return explainDenial(fmt.Errorf("%s: %w", sql, err))
			}

			return nil
		},
	}
}
