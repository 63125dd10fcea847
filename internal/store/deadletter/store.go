package deadletter

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Batch is a series of events that the leader stores in the table of dead letters instead of
// publishing them. Each event either cannot be published as it is, or is held behind an earlier dead
// letter of its aggregate. A stored row includes a copy of the event, so that a retry works without
// the outbox row.
type Batch struct {
	// Source has the form "<system identifier>/<name>".
	Source string

	// WalsenderPID proves that the caller is still the leader. A WAL sender that fails to decode releases the
	// slot but stays connected, while its leader handles the events that precede the failure.
	WalsenderPID uint32

	Entries []Entry
}

// Entry is an event that is to be stored instead of published.
type Entry struct {
	Event *decode.Event

	// Subject is empty if none could be built.
	Subject string

	// ReasonCode and Reason describe what is wrong with the event. They never contain its payload.
	ReasonCode string
	Reason     string

	// IsQueued means that the event follows a dead letter, and is tried as soon as that is resolved.
	IsQueued bool

	// Retried is the ID of the event's previous row if it is stored again after a retry, or else zero.
	Retried int64
}

// ErrNotLeader means that the caller no longer holds the slot.
var ErrNotLeader = errors.New("another process reads the slot")

// storeSQL inserts a batch. It is a single statement, so that a frozen process leaves no transaction
// open.
//   - entry has one row per position, and n is its place in the batch.
//   - copied assembles the column event of each. Values travel as bytea because those of an SQL_ASCII
//     database need not be valid UTF-8.
//   - The CASE computes attempts: how often the event has become a dead letter, in this batch and at
//     other positions before it.
//   - WHERE EXISTS leaves no entry unless the caller is the leader; see Batch.WalsenderPID.
//   - retried resolves the rows of the events that have failed again.
//
// The commit waits for the disk, but not for a synchronous standby, which may be
// down. The leader holds the slot back instead, so that a promoted standby has either the dead
// letter or its event. ON CONFLICT rewrites the row unchanged, so that a repeated call also writes
// WAL and waits in the same way.
const storeSQL = `
	WITH entry AS (
		SELECT DISTINCT ON (position) *
		FROM unnest(@positions::text[], @event_ids::text[], @subjects::text[], @codes::text[], @reasons::text[],
		            @keys::bigint[], @queued::boolean[], @retried::bigint[])
			WITH ORDINALITY e (position, event_id, subject, reason_code, reason, aggregate_key, is_queued, retried_id, n)
		WHERE EXISTS (
			SELECT FROM pg_replication_slots
			WHERE slot_name = @slot::text
			  AND (active_pid = @pid::bigint OR active_pid IS NULL AND @pid::bigint IN (SELECT pid FROM pg_stat_get_wal_senders())))
		ORDER BY position, n
	), copied AS (
		SELECT n, jsonb_object_agg(name, convert_from(value, @encoding::name)) AS event
		FROM unnest(@numbers::bigint[], @columns::text[], @values::bytea[]) v (n, name, value)
		GROUP BY n
	), retried AS (
		UPDATE {dead_letters}
		SET resolved_at = coalesce(resolved_at, now()), resolution = coalesce(resolution, 'retried')
		WHERE id = ANY (ARRAY(SELECT retried_id FROM entry WHERE retried_id > 0))
	)
	INSERT INTO {dead_letters} AS d (
		source, position, event_id, subject, event, reason_code, reason, aggregate_key, is_queued, first_id, attempts)
	SELECT @source::text, e.position, nullif(e.event_id, ''), nullif(e.subject, ''), copied.event, e.reason_code, e.reason,
		nullif(e.aggregate_key, 0), e.is_queued,
		CASE WHEN e.retried_id > 0 THEN (SELECT turn FROM {dead_letters} WHERE id = e.retried_id) END,
		CASE WHEN e.reason_code = 'held' THEN 0 WHEN e.event_id = '' THEN 1 ELSE
			row_number() OVER (PARTITION BY e.event_id ORDER BY n) + (
				SELECT count(*) FILTER (WHERE earlier.reason_code <> 'held' AND earlier.position NOT IN (SELECT position FROM entry))
				FROM {dead_letters} earlier
				WHERE earlier.event_id = e.event_id AND split_part(earlier.source, '/', 2) = split_part(@source::text, '/', 2))
		END
	FROM entry e
	LEFT JOIN copied USING (n)
	ORDER BY n
	ON CONFLICT (source, position) DO UPDATE SET reason_code = d.reason_code`

// Store stores a batch atomically, durably and in order, once per source and position. It changes
// no session setting.
//
// It returns an LSN at or after the commit: a standby server that has replayed that far has the
// dead letters. If another process now holds the slot, the error is transient and wraps
// [ErrNotLeader].
func Store(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, batch Batch) (pglogrepl.LSN, error) {
	if len(batch.Entries) == 0 {
		return statedb.FlushedLSN(ctx, conn)
	}

	args := storeArgs(outbox, batch)

	args["encoding"] = "UTF8"
	if conn.PgConn().ParameterStatus("server_encoding") == "SQL_ASCII" {
		args["encoding"] = "SQL_ASCII"
	}

	// This mode sends binary parameters, and plans each execution for the table's current size.
	stored, err := conn.Exec(ctx, withTable(storeSQL, outbox), pgx.QueryExecModeCacheDescribe, args)
	if err != nil {
		return 0, fmt.Errorf("store dead letters from position %s: %w", batch.Entries[0].Event.Position, err)
	}

	if stored.RowsAffected() == 0 {
		return 0, fault.NewTransient("store dead letters of slot "+outbox.Slot, "", ErrNotLeader)
	}

	return statedb.FlushedLSN(ctx, conn)
}

// storeArgs transposes a batch into the arrays that storeSQL takes.
func storeArgs(outbox definition.Outbox, batch Batch) pgx.NamedArgs {
	var (
		positions, eventIDs, subjects, codes, reasons []string
		keys, retried                                 []int64
		queued                                        []bool

		// These have one element per copied value. numbers says which entry it belongs to, from 1.
		numbers []int
		columns []string
		values  [][]byte
	)

	for i, entry := range batch.Entries {
		event := entry.Event

		positions = append(positions, event.Position.String())
		eventIDs = append(eventIDs, toValidUTF8(string(event.Value(decode.FieldEventID))))
		subjects = append(subjects, toValidUTF8(entry.Subject))
		codes = append(codes, entry.ReasonCode)
		reasons = append(reasons, toValidUTF8(entry.Reason))
		keys = append(keys, int64(KeyOf(event)))
		queued = append(queued, entry.IsQueued)
		retried = append(retried, entry.Retried)

		for column, value := range copiedValues(outbox.Columns, event) {
			numbers = append(numbers, i+1)
			columns = append(columns, column)
			values = append(values, value)
		}
	}

	return pgx.NamedArgs{
		"source":    batch.Source,
		"slot":      outbox.Slot,
		"pid":       int64(batch.WalsenderPID),
		"positions": positions,
		"event_ids": eventIDs,
		"subjects":  subjects,
		"codes":     codes,
		"reasons":   reasons,
		"keys":      keys,
		"queued":    queued,
		"retried":   retried,
		"numbers":   numbers,
		"columns":   columns,
		"values":    values,
	}
}

// copiedValues returns the values that a dead letter copies from its event, by column name. It
// omits NULL. The payload of an oversized event is nil, and becomes the JSON null that marks a copy
// as incomplete.
func copiedValues(mapping decode.Mapping, event *decode.Event) map[string][]byte {
	values := make(map[string][]byte, decode.NumFields)

	for field := range decode.Field(decode.NumFields) {
		values[mapping.Column(field)] = event.Value(field)
	}

	for i, extra := range mapping.Extra() {
		values[extra.Column] = event.Extra(i)
	}

	maps.DeleteFunc(values, func(_ string, value []byte) bool { return value == nil })

	if event.OversizedBytes > 0 {
		values[mapping.Column(decode.FieldPayload)] = nil
	}

	return values
}

func toValidUTF8(text string) string {
	return strings.ToValidUTF8(text, "?")
}

// positionsSQL compares the commit LSN, which is the middle part of a position such as 1:0/16B3748:0.
const positionsSQL = `
	SELECT position
	FROM {dead_letters}
	WHERE source = $1::text AND split_part(position, ':', 2)::pg_lsn >= $2::text::pg_lsn`

// PositionsFrom returns the positions of the dead letters whose events were committed at or after
// fromLSN. source has the form of [Batch.Source]. A standby server that has replayed up to storedLSN
// has all of these dead letters.
func PositionsFrom(
	ctx context.Context, conn *pg.Conn, outbox definition.Outbox, source string, fromLSN pglogrepl.LSN,
) (positions map[decode.Position]bool, storedLSN pglogrepl.LSN, err error) {
	rows, _ := conn.Query(ctx, withTable(positionsSQL, outbox), source, fromLSN.String()) // ForEachRow returns the error.
	positions = map[decode.Position]bool{}

	var text string

	_, err = pgx.ForEachRow(rows, []any{&text}, func() error {
		position, err := decode.ParsePosition(text)
		if err != nil {
			return err
		}

		positions[position] = true

		return nil
	})
	if err != nil {
		return nil, 0, fmt.Errorf("read dead letters from %s: %w", fromLSN, err)
	}

	storedLSN, err = statedb.FlushedLSN(ctx, conn)

	return positions, storedLSN, err
}

// withTable substitutes the placeholder {dead_letters} in a statement.
func withTable(statement string, outbox definition.Outbox) string {
	return strings.ReplaceAll(statement, "{dead_letters}", outbox.DeadLetterTable().Sanitize())
}
