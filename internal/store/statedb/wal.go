package statedb

import (
	"context"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Expressions that several statements share.
const (
	SystemIDSQL = `(SELECT system_identifier::text FROM pg_control_system())`

	// TimelineSQL takes the current timeline from the name of the WAL file, because the control file
	// reports a promotion only after the next checkpoint.
	TimelineSQL = `('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint`
)

// FlushedLSN returns an LSN at or after every flushed commit.
func FlushedLSN(ctx context.Context, conn *pg.Conn) (pglogrepl.LSN, error) {
	return pg.QueryValue[pglogrepl.LSN](ctx, conn, "read the end of the WAL", "SELECT pg_current_wal_flush_lsn()::text")
}
