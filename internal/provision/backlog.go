package provision

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

const (
	backlogMax     = 300_000         // changes that are counted
	backlogTimeout = 5 * time.Second // for decoding them
)

// Backlog is what the slot has still to deliver.
type Backlog struct {
	Events        int64
	More          bool     // counting stopped at the limit
	PerSecond     float64  // of the events that were committed in the last 5 seconds
	OldestSeconds *float64 // since the commit of the oldest event; nil when there is none
}

// ReadBacklog counts the events behind the last one of the stream (its zero value is none), as of server.Now. It reads a
// temporary copy of the slot: that works beside a running forwarder and changes nothing. It blocks for 5 s at most.
func ReadBacklog(ctx context.Context, conn *pgx.Conn, server ServerInfo, names config.Outbox, last decode.Position) (b Backlog, err error) {
	ctx, cancel := context.WithTimeout(ctx, backlogTimeout)
	defer cancel()
	skipped := false // PostgreSQL 18 leaves out a publication that it does not find
	cfg := conn.Config()
	cfg.OnNotice = func(_ *pgconn.PgConn, n *pgconn.Notice) {
		skipped = skipped || (&replication.NoticeError{SQLState: n.Code, SourceFile: n.File}).SkipsPublication()
	}
	if conn, err = pgx.ConnectConfig(ctx, cfg); err != nil {
		return b, fmt.Errorf("open SQL connection: %w", err)
	}
	defer func() { _ = conn.Close(context.WithoutCancel(ctx)) }() // the server drops the copy in any case
	if last.Timeline != server.Timeline {
		last = decode.Position{}
	}
	_, err = conn.Exec(ctx, "SELECT pg_copy_logical_replication_slot($1::text::name, 'outbox_cdc_' || pg_backend_pid(), true)", names.Slot)
	if err == nil {
		// Messages of pgoutput: B has the commit LSN and time (microseconds since 2000), I the table.
		err = conn.QueryRow(ctx, `WITH changes AS MATERIALIZED (
				SELECT n, xid, get_byte(data, 0) AS kind, substr(data, 2, 16) AS data
				FROM pg_logical_slot_peek_binary_changes('outbox_cdc_' || pg_backend_pid(), NULL, $1::int, 'proto_version', '1',
					'publication_names', $2::text) WITH ORDINALITY c(lsn, xid, data, n)),
			begins AS (SELECT xid, ('x' || encode(substr(data, 1, 8), 'hex'))::bit(64)::bigint AS lsn,
					extract(epoch FROM $7::timestamptz - '2000-01-01 00:00Z')::float8
						- ('x' || encode(substr(data, 9, 8), 'hex'))::bit(64)::bigint::float8 / 1e6 AS age
				FROM changes WHERE kind = ascii('B')),
			events AS (SELECT b.lsn, b.age, row_number() OVER (PARTITION BY b.lsn ORDER BY n) - 1 AS ordinal
				FROM changes c JOIN begins b USING (xid)
				WHERE kind = ascii('I') AND ('x' || encode(substr(data, 1, 4), 'hex'))::bit(32)::bigint IN (SELECT oid::bigint FROM pg_class
					WHERE oid IN (to_regclass($3), to_regclass($4)) OR oid IN (SELECT relid FROM pg_partition_tree(to_regclass($3)))))
			SELECT count(*), max(age), count(*) FILTER (WHERE age < 5) / 5::float8, (SELECT count(*) >= $1::int FROM changes)
				FROM events WHERE (lsn, ordinal) > ($5::bigint, $6::bigint) AND age >= 0`,
			backlogMax, quoted(names.Publication), names.Table.String(), names.Table.Replay().String(),
			int64(last.CommitLSN), int64(last.Ordinal), server.Now).Scan(&b.Events, &b.OldestSeconds, &b.PerSecond, &b.More)
	}
	switch {
	case skipped || pg.SQLState(err) == "42704":
		return b, store.ErrSlotTooOld
	case err != nil:
		return b, fmt.Errorf("read slot %s: %w", names.Slot, err)
	}
	return b, nil
}
