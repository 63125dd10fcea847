package request

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// standbyTimeout is how long a command waits for a synchronous standby to receive its request.
const standbyTimeout = 5 * time.Second

// commitRequest runs write in a transaction. It is for commands such as replay, which store a request
// in the database for the leader to carry out.
//
// A commit that waits for a synchronous standby server is invisible to the leader. So the request is
// committed locally first, and then given some time to reach the standby. If it does not, that is only
// logged. The logger may be nil. isReplicated is also false if the server has no synchronous standby.
func commitRequest(ctx context.Context, conn *pg.Conn, log *slog.Logger, write func(pgx.Tx) error) (isReplicated bool, err error) {
	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		// A frozen command must not keep the leader waiting for its locks.
		if err := pg.Exec(ctx, tx, "configure transaction", "SET LOCAL idle_in_transaction_session_timeout = '10s'"); err != nil {
			return err
		}

		return write(tx)
	})
	if err != nil {
		return false, err
	}

	standbyCtx, cancel := context.WithTimeout(ctx, standbyTimeout)
	defer cancel()

	// A canceled wait for the standby counts as a successful commit.
	var isSynchronous bool

	err = conn.QueryRow(standbyCtx, replicatedBarrierSQL).Scan(nil, &isSynchronous)
	if err = cmp.Or(err, standbyCtx.Err()); err != nil && log != nil {
		log.Warn("no synchronous standby has confirmed the request", "error", err.Error(),
			"effect", "the request is stored, but a failover would lose it")
	}

	return err == nil && isSynchronous, nil
}

// replicatedBarrierSQL returns once the synchronous standby servers have every earlier commit. Its second
// column says whether there are any.
const replicatedBarrierSQL = statedb.BarrierSQL + `, current_setting('synchronous_standby_names') <> ''
	FROM set_config('synchronous_commit', 'on', true)`
