package reconcile

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// failoverTimeout is needed because the server waits indefinitely if a forwarder reacquires the slot.
const failoverTimeout = 5 * time.Second

const terminateWalsenderSQL = `
	SELECT pg_terminate_backend(active_pid)
	FROM pg_replication_slots
	WHERE slot_name = $1`

// enableFailover has standby servers synchronize the slot, if the server supports that. A replaced
// slot is a copy, and a copy never has the failover option.
func enableFailover(ctx context.Context, conn *pgx.Conn, postgres pg.Config, slotName string) error {
	slot, err := catalog.ReadSlot(ctx, conn, slotName)
	if err != nil {
		return err
	}

	isDisabled := slot != nil && slot.Failover != nil && !*slot.Failover
	if !isDisabled {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, failoverTimeout)
	defer cancel()

	applicationName := conn.PgConn().ParameterStatus("application_name")

	replicationConn, err := replication.Connect(ctx, replication.Config(postgres), applicationName)
	if err != nil {
		return err
	}
	defer replicationConn.Close()

	// Only an inactive slot can be altered. The leader reconnects automatically.
	if err := exec(ctx, conn, "enable failover of slot "+slotName, terminateWalsenderSQL, slotName); err != nil {
		return err
	}

	return replicationConn.SetFailover(ctx, slotName)
}
