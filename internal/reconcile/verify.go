package reconcile

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// maxListed limits each list in a VerifyResult.
const maxListed = 100

// VerifyOptions configure [Verify].
type VerifyOptions struct {
	// Since and Until restrict the rows by their occurred_at column. A zero time is unbounded.
	Since time.Time
	Until time.Time

	// Repair has the missing events published again.
	Repair bool

	// Log, if not nil, receives progress reports.
	Log *slog.Logger
}

func (o VerifyOptions) isWholeTable() bool {
	return o.Since.IsZero() && o.Until.IsZero()
}

// VerifyResult is the result of [Verify]. Its lists have at most 100 elements; its counts are exact.
type VerifyResult struct {
	// Checked is the number of rows compared, and InStream the number of those that have a message.
	Checked  int64 `json:"checked"`
	InStream int64 `json:"in_stream"`

	Missing      []MissingEvent `json:"missing"`
	MissingCount int64          `json:"missing_count"`

	Duplicates     []Duplicate `json:"duplicates"`
	DuplicateCount int64       `json:"duplicate_count"`

	Inversions     []Inversion `json:"order_inversions"`
	InversionCount int64       `json:"order_inversion_count"`

	// UnknownCount is the number of events in the stream that have no row.
	UnknownCount int64 `json:"unknown_count"`

	// AgedOutCount is the number of rows that were accepted, or whose messages retention has removed.
	AgedOutCount int64 `json:"aged_out_count"`

	// DeadLetters is the number of open dead letters.
	DeadLetters int64 `json:"dead_letters"`

	// OK means that there are no duplicates or inversions, and that any missing events were repaired.
	OK bool `json:"ok"`
}

// MissingEvent is an event that the stream should contain, but does not.
type MissingEvent struct {
	EventID string `json:"event_id"`
}

// Duplicate is an event that has several messages, not counting replays, retries and repairs.
type Duplicate struct {
	EventID   string  `json:"event_id"`
	Sequences []int64 `json:"sequences"`
}

const (
	listCandidatesSQL = `SELECT event_id FROM pg_temp.outbox_candidate LIMIT $1`

	listDuplicatesSQL = `
		SELECT event_id, array_agg(sequence ORDER BY sequence)
		FROM pg_temp.outbox_message
		WHERE is_original
		GROUP BY event_id
		HAVING count(*) > 1
		LIMIT $1`

	countDuplicatesSQL = `
		SELECT count(*)
		FROM (SELECT FROM pg_temp.outbox_message WHERE is_original GROUP BY event_id HAVING count(*) > 1) duplicate`

	countUnknownSQL = `
		SELECT count(DISTINCT event_id)
		FROM pg_temp.outbox_message message
		WHERE NOT EXISTS (SELECT FROM {outbox} o WHERE {event_id} = message.event_id)`

	// ruleOutAwaitingRestoreSQL deletes the events that the stream has lost and the leader will republish.
	ruleOutAwaitingRestoreSQL = `
		WITH awaiting_restore AS (
			SELECT unnest(event_ids) AS event_id
			FROM {schema}.outbox_receipt
			WHERE source = $1 AND (state = 'void' OR state = 'stored' AND number > $2)
		)
		DELETE FROM pg_temp.outbox_candidate candidate
		USING awaiting_restore
		WHERE awaiting_restore.event_id = candidate.event_id`
)

// Verify compares the rows of the outbox with the messages of the stream, by event ID. It first
// waits for a running leader to deliver its backlog. A difference is a result, not an error.
func Verify(
	ctx context.Context, conn *pgx.Conn, stream Stream, outbox config.Outbox, opts VerifyOptions,
) (VerifyResult, error) {
	if err := check.Deliverable(ctx, conn, outbox); err != nil {
		return VerifyResult{}, err
	}

	outbox, err := receipt.ResolveSource(ctx, conn, outbox)
	if err != nil {
		return VerifyResult{}, err
	}

	if opts.Repair {
		if err := checkMatchesLeader(ctx, conn, outbox); err != nil {
			return VerifyResult{}, err
		}
	}

	reporter := progress.Start(opts.Log)
	defer reporter.Stop()

	c, err := newComparison(ctx, conn, outbox, reporter)
	if err != nil {
		return VerifyResult{}, err
	}

	return c.verify(ctx, stream, opts)
}

func (c *comparison) verify(ctx context.Context, stream Stream, opts VerifyOptions) (VerifyResult, error) {
	if err := c.beginExclusive(ctx, stallTimeout); err != nil {
		return VerifyResult{}, err
	}
	if err := c.selectRowsToVerify(ctx, opts); err != nil {
		return VerifyResult{}, err
	}
	if err := c.waitForSlot(ctx, slotAccess{peekIfFree: true}); err != nil {
		return VerifyResult{}, err
	}

	result, state, err := c.findMissing(ctx, stream)
	if err != nil {
		return VerifyResult{}, err
	}
	if err := c.describe(ctx, &result); err != nil {
		return VerifyResult{}, fmt.Errorf("compare stream %s with %s: %w", c.outbox.Stream, c.outbox.Table, err)
	}

	isComplete := result.MissingCount == 0 || opts.Repair
	result.OK = isComplete && result.DuplicateCount == 0 && result.InversionCount == 0

	if !opts.Repair {
		return result, nil
	}

	return result, c.repair(ctx, state, opts.isWholeTable())
}

// selectPeriodSQL treats a NULL bound as absent. The planner sees the arguments, so it can still use
// an index.
const selectPeriodSQL = `
	INSERT INTO pg_temp.outbox_candidate
	SELECT {event_id}
	FROM {outbox} o
	WHERE {row_filter} AND {event_id} <> ''
	  AND (o.{occurred_at} >= $1 OR $1 IS NULL)
	  AND (o.{occurred_at} < $2 OR $2 IS NULL)`

func (c *comparison) selectRowsToVerify(ctx context.Context, opts VerifyOptions) error {
	// Without a period, the table does not need an occurred_at column.
	if opts.isWholeTable() {
		return c.selectCandidates(ctx, c.sql(selectAllSQL))
	}

	occurredAt, err := c.table.Column(decode.FieldOccurredAt)
	if err != nil {
		return err
	}

	statement := c.sql(selectPeriodSQL, "{occurred_at}", occurredAt.Identifier)

	return c.selectCandidates(ctx, statement, outboxtable.TimeBound(opts.Since), outboxtable.TimeBound(opts.Until))
}

// findMissing reads the whole stream, and leaves as candidates the rows that it should contain but
// does not.
func (c *comparison) findMissing(
	ctx context.Context, stream Stream,
) (result VerifyResult, state receipt.Comparison, err error) {
	result.Checked = c.candidates

	status, err := stream.Status(ctx)
	if err != nil {
		return result, state, err
	}

	order := newOrderChecker()
	if err := c.readMessages(ctx, stream, status.FirstSequence, status.LastSequence, order.observe); err != nil {
		return result, state, err
	}
	result.Inversions = order.inversions
	result.InversionCount = order.count

	if state, err = receipt.Compare(ctx, c.ledger, stream); err != nil {
		return result, state, err
	}
	if result.InStream, err = c.ruleOut(ctx, ruleOutInStreamSQL); err != nil {
		return result, state, err
	}
	if result.AgedOutCount, err = c.ruleOutAgedOut(ctx, state); err != nil {
		return result, state, err
	}

	_, err = c.ruleOut(ctx, ruleOutPendingOrDeadSQL, c.outbox.Source)
	result.MissingCount = c.candidates

	return result, state, err
}

// describe completes the result of findMissing.
func (c *comparison) describe(ctx context.Context, result *VerifyResult) (err error) {
	if result.Missing, err = collect[MissingEvent](ctx, c.conn, listCandidatesSQL, maxListed); err != nil {
		return err
	}
	if result.Duplicates, err = collect[Duplicate](ctx, c.conn, listDuplicatesSQL, maxListed); err != nil {
		return err
	}

	if len(result.Duplicates) > 0 {
		if err := c.conn.QueryRow(ctx, countDuplicatesSQL).Scan(&result.DuplicateCount); err != nil {
			return err
		}
	}

	if result.DeadLetters, err = deadletter.Count(ctx, c.conn, c.outbox); err != nil {
		return err
	}

	return c.conn.QueryRow(ctx, c.sql(countUnknownSQL)).Scan(&result.UnknownCount)
}

// repair queues the candidates, except those that the leader restores in their original order.
func (c *comparison) repair(ctx context.Context, state receipt.Comparison, isWholeTable bool) error {
	if err := c.allowRefill(ctx, state); err != nil {
		return err
	}
	if _, err := c.ruleOut(ctx, ruleOutAwaitingRestoreSQL, c.outbox.Source, state.Valid.Number); err != nil {
		return err
	}

	return pgx.BeginFunc(ctx, c.conn, func(tx pgx.Tx) error {
		if _, err := c.queueCandidates(ctx, tx, outboxtable.ReasonRepair); err != nil {
			return err
		}
		if !isWholeTable {
			return nil
		}

		return c.ledger.CloseGap(ctx)
	})
}
