package reconcile

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// checkMatchesLeader rejects a source or stream name that is evidently not the leader's. Under a
// wrong name every row appears to be undelivered, and Recover would republish the whole table.
func checkMatchesLeader(ctx context.Context, conn *pg.Conn, outbox config.Outbox) error {
	if err := checkSourceExists(ctx, conn, outbox); err != nil {
		return err
	}

	state, err := receipt.NewLedger(conn, outbox).SourceState(ctx)
	if err != nil {
		return err
	}

	if leader := state.Leader; leader != nil && leader.Stream != outbox.Stream {
		message := fmt.Sprintf(
			"the last leader published to stream %q, not %q; to switch streams, start a forwarder with the new one first",
			leader.Stream, outbox.Stream)

		return fault.NewOperator(fault.CodeOtherStream, message, "repeat the command with --stream "+leader.Stream, nil)
	}

	return nil
}

// checkSourceExists rejects a source name that has never been set up, if the slot's leader has another.
func checkSourceExists(ctx context.Context, conn *pg.Conn, outbox config.Outbox) error {
	ledger := receipt.NewLedger(conn, outbox)

	source, err := ledger.SourceOfSlot(ctx, outbox.Slot)
	if err != nil || source == outbox.Source {
		return err
	}

	state, err := ledger.SourceState(ctx)
	if err != nil || state.Phase != receipt.PhaseNew {
		return err
	}

	message := fmt.Sprintf("source %q has never been set up; slot %s delivers source %q", outbox.Source, outbox.Slot, source)

	return fault.NewOperator(fault.CodeOtherSource, message, "repeat the command with --source "+source, nil)
}
