package request

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/poll"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Retry has the leader attempt dead letters again, and waits for the outcome. Reaching the timeout is no
// error, and leaves the events queued.
//
// The leader uses an event's current row if there is one, and otherwise the copy in the dead letter.
// Retry fails and changes nothing if neither has the payload, or if the slot is not usable. An event
// that still cannot be published remains a dead letter.
func Retry(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, opts RetryOptions) (RetryResult, error) {
	if err := rules.Deliverable(ctx, conn, outbox); err != nil {
		return RetryResult{}, err
	}

	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return RetryResult{}, err
	}

	var queued []deadletter.Decided

	_, err = commitRequest(ctx, conn, opts.Log, func(tx pgx.Tx) (err error) {
		if queued, err = deadletter.Queue(ctx, tx, outbox, opts.Selection); err != nil || len(queued) == 0 {
			return err
		}
		if err := deadletter.CheckRetryable(ctx, tx, outbox, table, queued); err != nil {
			return err
		}

		return ledger.New(tx, outbox).Queue.RequestRelease(ctx)
	})
	if err != nil {
		return RetryResult{}, err
	}

	return awaitRetries(ctx, conn, outbox, queued, opts.Timeout)
}

// RetryOptions configure [Retry].
type RetryOptions struct {
	Selection deadletter.Selection

	// Timeout limits the wait for the leader.
	Timeout time.Duration

	// Log may be nil.
	Log *slog.Logger
}

// RetryResult is what has become of the dead letters that [Retry] has queued.
type RetryResult struct {
	Queued    int `json:"queued"`
	Delivered int `json:"delivered"`

	// Discarded counts those that another operator has discarded in the meantime, and Lost those whose row
	// and copy were both gone.
	Discarded int `json:"discarded"`
	Lost      int `json:"lost"`

	// Failed has the dead letters that have failed again.
	Failed []deadletter.Record `json:"failed"`

	// Waiting counts those that are still queued. IsBlocked means that they wait for earlier dead letters of their
	// aggregates, rather than for the leader.
	Waiting   int  `json:"waiting"`
	IsBlocked bool `json:"-"`
}

// awaitRetries waits until the leader has nothing queued or the timeout passes, and reads what has
// become of the dead letters.
func awaitRetries(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, queued []deadletter.Decided, timeout time.Duration) (RetryResult, error) {
	const noLimit = 0

	result := RetryResult{Queued: len(queued), Failed: []deadletter.Record{}}
	if len(queued) == 0 {
		return result, nil
	}

	isLeaderDone, err := poll.Until(ctx, timeout, poll.Interval, func() (bool, error) {
		head, err := ledger.New(conn, outbox).Log.Head(ctx)

		return !head.HasQueued, err
	})
	if err != nil {
		return RetryResult{}, err
	}

	retried := deadletter.Selection{Numbers: deadletter.NumbersOf(queued)}

	open, err := rules.DeadLettersWithFixes(ctx, conn, outbox, retried, noLimit)
	if err != nil {
		return RetryResult{}, err
	}

	isOpen := map[int64]bool{}

	for _, record := range open {
		isOpen[record.ID] = true

		if record.IsQueued {
			result.Waiting++
		} else {
			result.Failed = append(result.Failed, record)
		}
	}

	result.IsBlocked = isLeaderDone && result.Waiting > 0

	resolved := slices.DeleteFunc(slices.Clone(queued), func(row deadletter.Decided) bool { return isOpen[row.Number] })

	attempts, err := deadletter.ReadAttempts(ctx, conn, outbox, resolved)
	if err != nil {
		return RetryResult{}, err
	}

	for _, row := range resolved {
		result.countResolved(attempts[row.Number])
	}

	return result, nil
}

// countResolved counts a dead letter by its last attempt. There is none if the event has been discarded and erased.
func (r *RetryResult) countResolved(attempts []deadletter.Attempt) {
	resolution := deadletter.Discarded
	if len(attempts) > 0 {
		resolution = attempts[len(attempts)-1].Resolution
	}

	switch resolution {
	case deadletter.Retried:
		r.Delivered++
	case deadletter.Lost:
		r.Lost++
	default:
		r.Discarded++
	}
}

// DiscardResult is the result of [Discard].
type DiscardResult struct {
	Discarded int `json:"discarded"`

	// IsReplicated means that a synchronous standby server has confirmed the discard.
	IsReplicated bool `json:"replicated"`
}

// Discard gives up dead letters for good, and has the leader publish the events that they hold; see
// [ledger.Discards].
//
// If the leader may be publishing one of the events already, Discard changes nothing, and returns a transient error.
func Discard(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, selection deadletter.Selection) (result DiscardResult, err error) {
	result.IsReplicated, err = commitRequest(ctx, conn, nil, func(tx pgx.Tx) (err error) {
		result.Discarded, err = discard(ctx, tx, outbox, selection)

		return err
	})
	if err != nil {
		return DiscardResult{}, err
	}

	return result, nil
}

// DiscardDeleted discards the dead letters that someone has deleted with SQL, provided that the rows of their events are
// gone too, and returns their number. While its row exists, such an event remains a dead letter. DiscardDeleted writes
// nothing unless it finds one to discard.
func DiscardDeleted(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (count int, err error) {
	deleted, err := deadletter.ListDeleted(ctx, conn, outbox)
	if err != nil || len(deleted) == 0 {
		return 0, err
	}

	eventIDs := make([]string, len(deleted))
	for i, row := range deleted {
		eventIDs[i] = row.EventID
	}

	hasRow, err := outboxtable.Finder(conn, outbox)(ctx, eventIDs)
	if err != nil {
		return 0, err
	}

	deleted = slices.DeleteFunc(deleted, func(row deadletter.Decided) bool { return hasRow[row.EventID] })
	if len(deleted) == 0 {
		return 0, nil
	}

	numbers := deadletter.NumbersOf(deleted)

	_, err = commitRequest(ctx, conn, nil, func(tx pgx.Tx) (err error) {
		if count, err = discard(ctx, tx, outbox, deadletter.Selection{Numbers: numbers}); err != nil {
			return err
		}

		return deadletter.RemoveCopies(ctx, tx, outbox, numbers)
	})
	if err != nil {
		return 0, err
	}

	return count, nil
}

// discard returns the number of dead letters. After an error, the caller must roll tx back.
func discard(ctx context.Context, tx pgx.Tx, outbox definition.Outbox, selection deadletter.Selection) (int, error) {
	receipts := ledger.New(tx, outbox)

	if err := receipts.Discards.Lock(ctx); err != nil {
		return 0, err
	}

	rows, err := deadletter.Discard(ctx, tx, outbox, selection)
	if err != nil || len(rows) == 0 {
		return 0, err
	}

	attempts, err := deadletter.ReadAttempts(ctx, tx, outbox, rows)
	if err != nil {
		return 0, err
	}

	systemID, err := pg.QueryValue[string](ctx, tx, "read the system identifier", "SELECT "+statedb.SystemIDSQL)
	if err != nil {
		return 0, err
	}

	var (
		events   []ledger.Event
		eventIDs []string
		rowIDs   []int64
	)

	for _, row := range rows {
		// The first attempt has the position at which the slot would send the event again.
		events = append(events, ledger.Event{ID: row.EventID, Position: attempts[row.Number][0].PositionIn(systemID)})

		if row.EventID != "" {
			eventIDs = append(eventIDs, row.EventID)
		}

		for _, attempt := range attempts[row.Number] {
			rowIDs = append(rowIDs, attempt.RowID)
		}
	}

	isUnderway, err := receipts.Queue.HasPosition(ctx, eventIDs, rowIDs)
	if err != nil {
		return 0, err
	}

	if isUnderway {
		const message = "nothing was discarded, because an event may already be on its way to the stream"

		return 0, fault.NewTransient(message, outbox.Command("status")+" # repeat the discard if the event fails again", nil)
	}

	if err := receipts.Discards.Add(ctx, events); err != nil {
		return 0, err
	}

	return len(rows), receipts.Queue.RequestRelease(ctx)
}
