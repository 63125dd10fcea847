package reconcile

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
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

	isLeaderDone, err := poll(ctx, timeout, slotPollInterval, func() (bool, error) {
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
