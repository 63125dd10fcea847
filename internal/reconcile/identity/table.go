package identity

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/poll"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile/repairlock"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// SwitchTable makes the ledger forget the rows of a table that has been replaced. It does nothing if the ledger
// describes the present table. conn keeps the lock of [repairlock.Acquire].
//
// Say that a migration drops the table and creates another, and that event IDs come from a sequence.
// The ledger has a receipt that says that event 7 was delivered. Row 7 of the new table is either a
// copy of that event or a new event, and nothing tells which. SwitchTable therefore removes the event IDs from
// the receipts and the gap, so that the next leader publishes every row.
//
// The slot must have no events of the former table left, or their receipts would cover rows of the new one.
func SwitchTable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, log *slog.Logger) error {
	if err := repairlock.Acquire(ctx, conn, outbox); err != nil {
		return err
	}

	current, isReplaced, err := readTable(ctx, conn, outbox)
	if err != nil || !isReplaced {
		return err
	}

	receipts := ledger.New(conn, outbox)

	// After the switch, no receipt shows any more which rows were delivered last.
	if _, err := receipts.Incidents.RecordLossIfRowsAreDeleted(ctx, outboxtable.Finder(conn, outbox)); err != nil {
		return err
	}

	// The transaction covers every use of the connection.
	err = pgx.BeginFunc(ctx, conn, func(pgx.Tx) error {
		if err := deadletter.ForgetEventIDs(ctx, conn, outbox); err != nil {
			return err
		}

		return receipts.Source.ReplaceTable(ctx, current)
	})

	if err == nil && log != nil {
		log.Warn("table replaced", "table", outbox.Table.String(),
			"effect", "all of its rows are published, even those that are copies of delivered ones")
	}

	return err
}

// IsTableReplaced reports whether the receipts name the rows of a former table.
func IsTableReplaced(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (bool, error) {
	_, isReplaced, err := readTable(ctx, conn, outbox)

	return isReplaced, err
}

func readTable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (current outboxtable.Fingerprint, isReplaced bool, err error) {
	state, err := ledger.New(conn, outbox).Source.State(ctx)
	if err != nil {
		return current, false, err
	}

	current, err = outboxtable.ReadFingerprint(ctx, conn, outbox)

	// A table that is missing is reported by whoever needs it.
	return current, current.TableOID != 0 && state.NamesFormerTable(current), err
}

// tableSwitchTimeout covers the longest pause of a forwarder between two sessions.
const tableSwitchTimeout = 15 * time.Second

// WaitForTableSwitch returns an error while the receipts name the rows of a former table, so that a command does
// not take them for proof. It gives a running forwarder 15 seconds to switch to the new one.
func WaitForTableSwitch(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	var needsSwitch bool

	_, err := poll.Until(ctx, tableSwitchTimeout, 250*time.Millisecond, func() (_ bool, err error) {
		if needsSwitch, err = IsTableReplaced(ctx, conn, outbox); err != nil || !needsSwitch {
			return true, err
		}

		activity, err := slot.ReadActivity(ctx, conn, outbox.Slot)

		return len(activity.Connections) == 0, err
	})
	if err != nil || !needsSwitch {
		return err
	}

	return FormerTableError(outbox)
}

// FormerTableError is the refusal to take the receipts of a former table for proof.
func FormerTableError(outbox definition.Outbox) error {
	message := fmt.Sprintf("table %s has been replaced, and no forwarder has compared its rows with the receipts yet", outbox.Table)

	return fault.NewOperator(fault.CodeTableReplaced, message, outbox.Command("start"), nil)
}
