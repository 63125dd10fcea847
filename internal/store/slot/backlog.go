package slot

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

const (
	// maxBacklogMessages is the number of pgoutput messages after which counting stops.
	maxBacklogMessages = 300_000

	backlogTimeout = 5 * time.Second
)

// Backlog summarizes the events that the slot has yet to deliver.
type Backlog struct {
	// Events is the number of events. It is a lower bound if More is set.
	Events int64
	More   bool

	// PerSecond is the rate at which these events were committed in the last five seconds.
	PerSecond float64

	// OldestSeconds is the age of the oldest event, or nil if there is none.
	OldestSeconds *float64
}

// backlogSQL counts the events on the server instead of using package decode. The decoder needs
// complete messages, so every status request would transfer the payloads of the whole backlog.
//   - message has the type byte of each pgoutput message, and the 16 bytes after it.
//   - transaction reads those of a Begin message (B): the commit LSN (8 bytes) and the commit time
//     (8 bytes, in microseconds since 2000).
//   - event has the Insert messages (I) whose first 4 bytes are the OID of the outbox table or of a
//     partition, each with its position and its age in seconds.
//
// The casts through hex and bit(n) read bytes as a big-endian integer.
const backlogSQL = `
	WITH message AS MATERIALIZED (
		SELECT n, xid, get_byte(data, 0) AS kind, substr(data, 2, 16) AS fields
		FROM pg_logical_slot_peek_binary_changes(@slot::text::name, NULL, @max_messages::int,
			'proto_version', '1', 'publication_names', @publication::text)
			WITH ORDINALITY AS change (lsn, xid, data, n)
	), transaction AS (
		SELECT xid,
		       ('x' || encode(substr(fields, 1, 8), 'hex'))::bit(64)::bigint AS commit_lsn,
		       ('x' || encode(substr(fields, 9, 8), 'hex'))::bit(64)::bigint::float8 / 1e6 AS committed_at
		FROM message
		WHERE kind = ascii('B')
	), event AS (
		SELECT commit_lsn,
		       row_number() OVER (PARTITION BY commit_lsn ORDER BY n) - 1 AS ordinal,
		       extract(epoch FROM @now::timestamptz - '2000-01-01 00:00Z')::float8 - committed_at AS age
		FROM message
		JOIN transaction USING (xid)
		WHERE kind = ascii('I')
		  AND ('x' || encode(substr(fields, 1, 4), 'hex'))::bit(32)::bigint IN (
			SELECT oid::bigint FROM (` + outboxRelationsSQL + `) relation (oid))
	)
	SELECT count(*) AS events,
	       (SELECT count(*) >= @max_messages::int FROM message) AS more,
	       count(*) FILTER (WHERE age < 5) / 5::float8 AS per_second,
	       max(age) AS oldest_seconds
	FROM event
	WHERE (commit_lsn, ordinal) > (@after_lsn::bigint, @after_ordinal::bigint) AND age >= 0`

// ReadBacklog counts the events after a position of the current timeline that were committed by now,
// on the server's clock. The zero position counts all events in the slot. It blocks for up to five
// seconds, and may return an error for which [IsUnreadable] is true.
//
// It reads a temporary copy of the slot, so it does not disturb a running forwarder.
func ReadBacklog(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, after decode.Position, now time.Time) (Backlog, error) {
	ctx, cancel := context.WithTimeout(ctx, backlogTimeout)
	defer cancel()

	return readBacklog(ctx, conn, outbox, after, now)
}

// TryDecoding makes the server decode as much of a temporary copy of the slot as [ReadBacklog] would, but has no
// time limit of its own. [IsUnreadable] may be true of the error.
func TryDecoding(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	_, err := readBacklog(ctx, conn, outbox, decode.Position{}, time.Now())

	return err
}

func readBacklog(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, after decode.Position, now time.Time) (Backlog, error) {
	dc, err := openDecodingConn(ctx, conn)
	if err != nil {
		return Backlog{}, err
	}
	defer dc.Release(ctx)

	name, err := dc.copyTemporarily(ctx, outbox.Slot)
	if err != nil {
		return Backlog{}, err
	}

	var backlog Backlog

	err = dc.QueryRow(ctx, backlogSQL, pgx.StrictNamedArgs{
		"slot":          name,
		"max_messages":  maxBacklogMessages,
		"publication":   pg.QuoteIdentifier(outbox.Publication),
		"outbox":        outbox.Table.Sanitize(),
		"now":           now,
		"after_lsn":     int64(after.CommitLSN),
		"after_ordinal": int64(after.Ordinal),
	}).Scan(&backlog.Events, &backlog.More, &backlog.PerSecond, &backlog.OldestSeconds)

	return backlog, dc.decodingError(outbox, err)
}
