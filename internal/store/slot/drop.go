package slot

import (
	"context"
	"fmt"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Drop drops the replication slot of an outbox, and with it the events that the slot has not
// delivered. It refuses a [Foreign] slot, which has the same name but belongs to something else. If
// the slot is being read, the error has SQLSTATE object_in_use.
func Drop(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (existed bool, err error) {
	info, err := Read(ctx, conn, outbox.Slot)
	if err != nil || info == nil {
		return false, err
	}

	if info.Health() == Foreign {
		return true, info.Fault(outbox)
	}

	_, err = conn.Exec(ctx, "SELECT pg_drop_replication_slot($1)", outbox.Slot)
	if pg.SQLState(err) == pgerrcode.UndefinedObject {
		return false, nil
	}
	if err != nil {
		return true, fmt.Errorf("drop slot %s: %w", outbox.Slot, err)
	}

	return true, nil
}

const terminateWalsenderSQL = `
	SELECT pg_terminate_backend(active_pid)
	FROM pg_replication_slots
	WHERE slot_name = $1`

// Disconnect ends the session that reads a slot, if there is one. It does not wait for that.
func Disconnect(ctx context.Context, conn *pg.Conn, name string) error {
	return pg.Exec(ctx, conn, "disconnect the reader of slot "+name, terminateWalsenderSQL, name)
}
