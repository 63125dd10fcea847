package setup

import (
	"context"
	"fmt"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// planArchive returns nil if the outbox has no archive.
func planArchive(inst *catalog.Installation) *Action {
	outbox := inst.Outbox

	switch {
	case inst.Archive == nil:
		return nil
	case inst.Archive.Exists:
		return existing(PartArchive, outbox.Archive.String())
	default:
		return &Action{Part: PartArchive, Name: outbox.Archive.String(), Result: ResultMissing, SQL: createArchiveSQL(outbox)}
	}
}

func createArchiveSQL(outbox definition.Outbox) string {
	return fmt.Sprintf("CREATE TABLE IF NOT EXISTS %s (LIKE %s);\n", catalog.SQLName(outbox.Archive), catalog.SQLName(outbox.Table))
}

func createArchive(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	err := pg.Exec(ctx, conn, "create archive "+outbox.Archive.String(), createArchiveSQL(outbox))

	if pg.SQLState(err) == pgerrcode.InvalidSchemaName {
		hint := rules.AsOwner("CREATE SCHEMA %s", pg.ReadableIdentifier(outbox.Archive.Schema))

		return fault.NewOperator(fault.CodeTableArchive, "", hint, err)
	}

	return explainDenial(err)
}
