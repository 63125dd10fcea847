package reconcile

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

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
