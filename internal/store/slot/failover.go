package slot

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// failoverTimeout is needed because the server waits indefinitely if a forwarder reacquires the slot.
const failoverTimeout = 5 * time.Second

// EnableFailover has standby servers synchronize the slot, if the server supports that. A slot that
// comes from a [Draft] is a copy, and a copy never has the failover option. A running leader is
// disconnected, unless the option is enabled already.
func EnableFailover(ctx context.Context, conn *pg.Conn, name string) error {
	info, err := Read(ctx, conn, name)
	if err != nil {
		return err
	}

	if info == nil || !info.FailoverDisabled() {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, failoverTimeout)
	defer cancel()

	replicationConn, err := replication.Connect(ctx, replication.Config(conn.Target), conn.ApplicationName)
	if err != nil {
		return err
	}
	defer replicationConn.Close()

	// Only an inactive slot can be altered. The leader reconnects automatically.
	if err := Disconnect(ctx, conn, name); err != nil {
		return err
	}

	return replicationConn.SetFailover(ctx, name)
}
