package reconcile

import (
	"context"
	"fmt"
	"math"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// readMessages copies this source's messages from firstSeq through lastSeq into
// pg_temp.outbox_message. It also passes each to observe, unless that is nil.
func (c *comparison) readMessages(
	ctx context.Context, stream Stream, firstSeq, lastSeq uint64, observe func(*jsadmin.MessageInfo),
) error {
	c.progress.Begin("reading the stream", int64(lastSeq)-int64(firstSeq)+1)

	messages := &tempTableWriter{
		conn:    c.conn,
		table:   "outbox_message",
		columns: []string{"event_id", "sequence", "is_original"},
	}

	err := stream.Scan(ctx, firstSeq, lastSeq, func(m *jsadmin.MessageInfo) error {
		c.progress.SetDone(int64(m.Sequence - firstSeq + 1))

		if _, source, _ := strings.Cut(m.Source, "/"); source != c.outbox.Source || m.EventID == "" {
			return nil
		}
		if observe != nil {
			observe(m)
		}

		return messages.write(ctx, receipt.NormalizeID(m.EventID), int64(m.Sequence), !m.IsRequestedCopy())
	})
	if err != nil {
		return err
	}

	return messages.flush(ctx)
}

// readUnreceipted reads the messages after the newest valid receipt. A leader published them, but
// their receipt was not written or was lost in a failover. It returns the last sequence read.
func (c *comparison) readUnreceipted(ctx context.Context, stream Stream) (uint64, error) {
	if stream == nil {
		return 0, nil
	}

	state, err := receipt.Compare(ctx, c.ledger, stream)
	if err != nil {
		return 0, err
	}

	firstSeq := receipt.ScanStart(ctx, stream, state.Stream, state.Valid.Mark.Sequence, state.Valid.IdleAt)

	return state.Stream.LastSequence, c.readMessages(ctx, stream, firstSeq, state.Stream.LastSequence, nil)
}

// ruleOutAgedOutSQL deletes the events whose messages the stream is not expected to contain: those
// that were accepted, and those below sequence $3 in a valid receipt.
//
// The nth event of a receipt has sequence first_seq + n - 1, or a higher one in a shared stream.
const ruleOutAgedOutSQL = `
	WITH aged_out AS (
		SELECT unnest(CASE WHEN state = 'accepted' OR last_seq < $3::bigint THEN event_ids
		                   ELSE event_ids[1:least($3::bigint - first_seq, cardinality(event_ids))] END) AS event_id
		FROM {schema}.outbox_receipt
		WHERE source = $1
		  AND (state = 'accepted' OR state = 'stored' AND number <= $2 AND least(first_seq, last_seq) < $3::bigint)
	)
	DELETE FROM pg_temp.outbox_candidate candidate
	USING aged_out
	WHERE aged_out.event_id = candidate.event_id`

// ruleOutAgedOut removes the candidates that retention may have removed from the stream. The state
// must be more recent than the messages read, because retention continues in the meantime.
func (c *comparison) ruleOutAgedOut(ctx context.Context, state receipt.Comparison) (int64, error) {
	firstRetained := state.Stream.FirstSequence
	if !state.Stream.RemovesOnlyOldest() {
		firstRetained = math.MaxInt64
	}

	return c.ruleOut(ctx, ruleOutAgedOutSQL, c.outbox.Source, state.Valid.Number, firstRetained)
}

// tempTableWriter copies rows into a temporary table in batches.
type tempTableWriter struct {
	conn    *pgx.Conn
	table   string
	columns []string
	rows    [][]any
}

func (w *tempTableWriter) write(ctx context.Context, values ...any) error {
	const batchSize = 10_000

	w.rows = append(w.rows, values)
	if len(w.rows) < batchSize {
		return nil
	}

	return w.flush(ctx)
}

func (w *tempTableWriter) flush(ctx context.Context) error {
	if _, err := w.conn.CopyFrom(ctx, pgx.Identifier{"pg_temp", w.table}, w.columns, pgx.CopyFromRows(w.rows)); err != nil {
		return fmt.Errorf("copy into temporary table %s: %w", w.table, err)
	}

	w.rows = w.rows[:0]

	return nil
}
