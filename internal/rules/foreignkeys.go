package rules

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// ForeignKeys warns of each foreign key that refers to a table, and says what pruning does to it.
func ForeignKeys(ctx context.Context, conn *pg.Conn, table decode.TableName) (Findings, error) {
	keys, err := catalog.ReadForeignKeys(ctx, conn, table)
	if err != nil {
		return nil, err
	}

	var fs Findings

	for _, key := range keys {
		effect := "pruning fails at a row that is still referenced"

		switch key.OnDelete {
		case "CASCADE":
			effect = "pruning also deletes the referencing rows, and does not archive them"
		case "SET NULL", "SET DEFAULT":
			effect = "pruning overwrites the references"
		}

		fs.Warn(fault.CodeTableForeignKey, AsOwner("ALTER TABLE %s DROP CONSTRAINT %s", key.Table, key.Name),
			"foreign key %s of %s refers to %s with ON DELETE %s: %s", key.Name, key.Table, table, key.OnDelete, effect)
	}

	return fs, nil
}
