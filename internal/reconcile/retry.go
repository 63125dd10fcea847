package reconcile

import (
	"context"
	"log/slog"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// An operator resolves a dead letter in one of two ways: by having its event published, or by giving
// it up.

// Retry has the leader publish the events of open dead letters, and returns their number. The logger may
// be nil.
//
// The leader uses an event's current row if there is one, and otherwise the copy in the dead letter. Retry
// fails and changes nothing if neither has the payload, or if the slot is not usable. An event that still
// cannot be published becomes a new dead letter.
func Retry(
	ctx context.Context, conn *pg.Conn, outbox definition.Outbox, selection deadletter.Selection, log *slog.Logger,
) (queued int64, err error) {
	if err := rules.Deliverable(ctx, conn, outbox); err != nil {
		return 0, err
	}

	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return 0, err
	}

	err = request(ctx, conn, outbox, ledger.ReasonRetry, log, func(tx pgx.Tx, r ledger.Request) error {
		resolved, err := deadletter.Resolve(ctx, tx, outbox, selection, deadletter.Retried)
		if err != nil || len(resolved) == 0 {
			return err
		}
		if err := deadletter.CheckRetryable(ctx, tx, outbox, table, resolved); err != nil {
			return err
		}

		queued = int64(len(resolved))

		return ledger.New(tx, outbox).Owed.OweRetries(ctx, r, resolved)
	})
	if err != nil {
		return 0, err
	}

	return queued, nil
}

// Discard resolves open dead letters without publishing their events, and returns their number.
func Discard(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, selection deadletter.Selection) (discarded int64, err error) {
	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		resolved, err := deadletter.Resolve(ctx, tx, outbox, selection, deadletter.Discarded)
		if err != nil {
			return err
		}

		var ids []string

		for _, decided := range resolved {
			if decided.EventID != "" {
				ids = append(ids, decided.EventID)
			}
		}

		discarded = int64(len(resolved))

		return ledger.New(tx, outbox).Decisions.Skip(ctx, ledger.Listed(ids))
	})
	if err != nil {
		return 0, err
	}

	return discarded, nil
}
