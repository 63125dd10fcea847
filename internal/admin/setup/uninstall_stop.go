package setup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// This file has the steps of an uninstall that precede any removal.

// refuseLoss fails if anything has yet to be delivered or decided. It then also withdraws the mark of
// removal, so that a forwarder can deliver it.
func (u *uninstaller) refuseLoss(ctx context.Context) error {
	isIrreversible := u.outbox.Phase == definition.Removing && !u.hasSlot()
	if u.Accept || isIrreversible {
		return nil
	}

	open, err := u.listOpen(ctx)
	if err != nil || len(open) == 0 {
		return err
	}

	message := fmt.Sprintf("outbox %s has %s", u.outbox.Slot, english.WordSeries(open, "and"))

	hint := u.outbox.Command("status") + " # resolve that with the producers stopped, or give it up with uninstall --accept"

	if u.outbox.Phase == definition.Removing && !u.DryRun {
		if err := definition.SetRemoving(ctx, u.conn, u.outbox, false); err != nil {
			return err
		}

		message += "; an interrupted uninstall has stopped its forwarders, and its slot retains WAL"
		hint = u.outbox.Command("start") + " # or give that up with uninstall --accept"
	}

	return fault.NewOperator(fault.CodeUndelivered, message, hint, nil)
}

// listOpen describes what would be given up.
func (u *uninstaller) listOpen(ctx context.Context) (open []string, err error) {
	var undelivered int64

	// The table may only have been renamed, and the slot may have the last copy of its rows.
	if u.inst.Table == nil {
		open = append(open, fmt.Sprintf("events that cannot be counted without table %s", u.outbox.Table))
	} else if u.outbox.Unreadable != nil {
		open = append(open, "events that cannot be counted without a readable definition")
	} else if undelivered, err = reconcile.CountUndelivered(ctx, u.conn, u.stream, u.outbox); err != nil {
		return nil, err
	}

	deadLetters, err := deadletter.Count(ctx, u.conn, u.outbox)
	if err != nil {
		return nil, err
	}

	incidents, err := ledger.New(u.conn, u.outbox).Incidents(ctx, ledger.FewIDs)
	if err != nil {
		return nil, err
	}

	add := func(count int, noun string) {
		if count > 0 {
			open = append(open, english.Plural(count, noun, ""))
		}
	}

	add(int(undelivered), "undelivered event")
	add(int(deadLetters), "open dead letter")
	add(len(incidents), "open incident")

	return open, nil
}

// stopForwarders returns once nothing reads the slot, and nothing can create it.
func (u *uninstaller) stopForwarders(ctx context.Context) error {
	if u.DryRun {
		return nil
	}

	if err := definition.SetRemoving(ctx, u.conn, u.outbox, true); err != nil {
		return err
	}
	u.outbox.Phase = definition.Removing

	if err := reconcile.LockSlot(ctx, u.conn, u.outbox.Slot); err != nil {
		return err
	}

	return u.waitForRelease(ctx)
}

// reportLateEvents counts what producers have committed since refuseLoss. Those events share the fate of all later
// ones: a refusal at this point would leave a slot that retains WAL, and no forwarder to read it.
func (u *uninstaller) reportLateEvents(ctx context.Context) error {
	mayHaveLateEvents := !u.Accept && !u.DryRun && u.hasSlot()
	if !mayHaveLateEvents {
		return nil
	}

	late, err := reconcile.CountUndelivered(ctx, u.conn, u.stream, u.outbox)
	if late > 0 {
		reason := fmt.Sprintf("producers are still writing: %s and all later ones will not be published", english.Plural(int(late), "event", ""))
		u.keep(PartEvents, "in "+u.outbox.Table.String(), reason, "")
	}

	return err
}

// waitForRelease also reads the slot again, which a recovery may have created in the meantime.
func (u *uninstaller) waitForRelease(ctx context.Context) error {
	errInUse := fault.NewTransient("slot "+u.outbox.Slot+" is still in use", "stop the program that reads it", nil)
	startedAt := time.Now()

	attempt := func() (_ struct{}, err error) {
		if u.inst.Slot, err = slot.Read(ctx, u.conn, u.outbox.Slot); err != nil {
			return struct{}{}, backoff.Permanent(err)
		}

		if !u.hasSlot() || !u.inst.Slot.Active {
			return struct{}{}, nil
		}

		if time.Since(startedAt) > leaderStopTimeout {
			err = slot.Disconnect(ctx, u.conn, u.outbox.Slot)
		}

		return struct{}{}, errors.Join(errInUse, err)
	}

	_, err := backoff.Retry(ctx, attempt,
		backoff.WithBackOff(backoff.NewConstantBackOff(releasePollInterval)), backoff.WithMaxElapsedTime(2*leaderStopTimeout))

	return err
}
