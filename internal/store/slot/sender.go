package slot

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Sender describes what a WAL sender, the server process that streams a slot, is doing. A sender that
// sends nothing may be idle, busy with a large transaction, blocked or frozen. Its client cannot tell
// these cases apart, so [WatchSender] samples the wait events of the process.
type Sender struct {
	State SenderState

	// IsAlive means that it was seen to change from one activity to another. A frozen process never does.
	IsAlive bool
}

// SenderState is what a WAL sender spends its time on.
type SenderState uint8

const (
	// SenderUnknown means that there is no such process, or that the current role may not see what it does.
	SenderUnknown SenderState = iota

	// SenderIdle means that it waits for more WAL, or for its client.
	SenderIdle

	// SenderDecoding means that it reads and decodes WAL. It may send nothing meanwhile, not even a keepalive:
	// before PostgreSQL 16, that lasts for the whole of a large transaction on other tables.
	SenderDecoding

	// SenderAwaitsStandby means that synchronized_standby_slots holds the WAL back.
	SenderAwaitsStandby

	// SenderAwaitsLock means that another session has locked a catalog.
	SenderAwaitsLock
)

// senderSQL samples the wait event of a process 50 times, if it holds the slot. Unlike sent_lsn, that is visible to
// every session of the same role, and unlike the other columns of pg_stat_activity it is read anew in each call.
//
// With a constant argument, PostgreSQL would call pg_stat_get_activity once and repeat its result, so a busy sender
// would look frozen. Adding 0 * pause.n makes each call depend on its own pause, and OFFSET 0 keeps the planner
// from optimizing that subquery away.
const senderSQL = `
	WITH sample AS (
		SELECT wait_event_type, wait_event
		FROM generate_series(1, 50) n,
		     LATERAL (SELECT n, pg_sleep(0.002) OFFSET 0) pause,
		     LATERAL pg_stat_get_activity(@pid::int + 0 * pause.n) sender
		WHERE sender.backend_start IS NOT NULL
		  AND EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = @slot AND active_pid = @pid::int)
	)
	SELECT count(*),
	       count(*) FILTER (WHERE wait_event = 'WaitForStandbyConfirmation'),
	       count(*) FILTER (WHERE wait_event_type = 'Lock'),
	       count(*) FILTER (WHERE wait_event_type IN ('Client', 'Activity')),
	       count(DISTINCT coalesce(wait_event, '')) > 1
	FROM sample`

// WatchSender watches the WAL sender with a process ID for about a tenth of a second.
func WatchSender(ctx context.Context, conn *pg.Conn, name string, pid uint32) (Sender, error) {
	var (
		sender                                   Sender
		samples, awaitsStandby, awaitsLock, idle int
	)

	row := conn.QueryRow(ctx, senderSQL, pgx.StrictNamedArgs{"slot": name, "pid": pid})
	if err := row.Scan(&samples, &awaitsStandby, &awaitsLock, &idle, &sender.IsAlive); err != nil {
		return Sender{}, fmt.Errorf("watch the WAL sender of slot %q: %w", name, err)
	}

	switch {
	case samples == 0:
		sender.State = SenderUnknown
	case awaitsStandby > samples/2:
		sender.State = SenderAwaitsStandby
	case awaitsLock > samples/2:
		sender.State = SenderAwaitsLock
	case idle > samples/10:
		// A sender that has time to wait is keeping up with the WAL.
		sender.State = SenderIdle
	default:
		sender.State = SenderDecoding
	}

	return sender, nil
}
