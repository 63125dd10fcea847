package forwarder

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/slot"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// SlotOutcome is what a failover did to the slot, as far as one forwarder can tell. It is logged as
// the attribute "slot_outcome".
type SlotOutcome string

const (
	// SlotSurvived means that the new primary has a usable slot from before its promotion.
	SlotSurvived SlotOutcome = "survived"

	// SlotLost means that the new primary has no slot, or an invalidated one.
	SlotLost SlotOutcome = "lost"

	// SlotUnknown means that the slot was already past the promotion when this process connected.
	// Another forwarder may have advanced it, or it may have been recreated.
	SlotUnknown SlotOutcome = "unknown"
)

func slotOutcome(health slot.Health, confirmedLSN, switchLSN pglogrepl.LSN) SlotOutcome {
	switch {
	case health != slot.Usable:
		return SlotLost
	case confirmedLSN == 0 || confirmedLSN > switchLSN:
		// A slot has no confirmed LSN while it is being created.
		return SlotUnknown
	default:
		return SlotSurvived
	}
}

func (o SlotOutcome) effect() string {
	switch o {
	case SlotSurvived:
		return "the slot survived, and delivery resumes from it"
	case SlotLost:
		return "the slot did not survive; its replacement begins with the undelivered rows"
	default:
		return "the slot has been advanced or recreated since the promotion; the leader's audit finds any gap"
	}
}

// failover is a promotion that this process has noticed, and what it has meant for events so far.
type failover struct {
	from, to replication.Server

	// switchLSN is where the new primary's history leaves the old primary's timeline.
	switchLSN pglogrepl.LSN
	slot      SlotOutcome

	// skipped counts the events that the slot resent, recovered those that recover queued, and
	// orphaned those in the stream whose transactions are missing from the new primary.
	skipped   int
	recovered int
	orphaned  int

	// interruption is the time until this process was streaming again.
	interruption time.Duration
}

func (f *failover) logAttrs() []any {
	return []any{
		"old_primary", f.from.Address,
		"new_primary", f.to.Address,
		"old_timeline", f.from.Timeline,
		"timeline", f.to.Timeline,
		"switch_lsn", f.switchLSN.String(),
		"slot_outcome", string(f.slot),
	}
}

// detectFailover reports a failover if the server's timeline descends from that of the previous
// primary. Addresses prove nothing, because a proxy or a virtual IP address may hide the change.
func (f *Forwarder) detectFailover(ctx context.Context, conn replicationConn) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	state, err := conn.SlotState(ctx, f.cfg.Slot)
	if err != nil {
		return err
	}
	if state.InRecovery {
		return errInRecovery
	}

	server, err := conn.Identify(ctx, f.cfg.Slot)
	if err != nil {
		return err
	}

	timelines, err := decode.ParseTimelineHistory(server.History, server.Timeline)
	if err != nil {
		return fmt.Errorf("read timelines: %w", err)
	}

	previous := f.primary
	f.primary = server
	f.status.setPrimary(server.Address)

	index := slices.IndexFunc(timelines.Switches, func(s decode.TimelineSwitch) bool {
		return s.Timeline == previous.Timeline
	})
	if index < 0 || server.SystemID != previous.SystemID {
		return nil
	}

	health, err := f.setup.readSlotHealth(ctx)
	if err != nil {
		f.primary = previous

		return err
	}

	switchLSN := timelines.Switches[index].EndLSN

	f.status.beginFailover(&failover{
		from:      previous,
		to:        server,
		switchLSN: switchLSN,
		slot:      slotOutcome(health, state.ConfirmedLSN, switchLSN),
	})

	return nil
}

// beginFailover logs a failover, and starts to count its consequences.
func (t *statusTracker) beginFailover(f *failover) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.failover = f
	t.log.Warn("failover detected", append(f.logAttrs(), "effect", f.slot.effect())...)
}

// updateFailover modifies the failover under the lock, if one is in progress.
func (t *statusTracker) updateFailover(modify func(*failover)) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.failover != nil {
		modify(t.failover)
	}
}

// countRecovered counts the acknowledged events that recover has queued.
func (t *statusTracker) countRecovered(stored []*entry) {
	t.updateFailover(func(f *failover) {
		for _, e := range stored {
			if e.event.Republished == string(receipt.ReasonRecover) {
				f.recovered++
			}
		}
	})
}

// countOrphaned records the result of reading back the stream. A later session may find the same
// events again, so results are not added up.
func (t *statusTracker) countOrphaned(events int) {
	t.updateFailover(func(f *failover) { f.orphaned = max(f.orphaned, events) })
}

// completeFailover logs the summary of a failover in progress. The leader calls it when it has
// delivered the backlog.
func (t *statusTracker) completeFailover() {
	t.mu.Lock()
	defer t.mu.Unlock()

	f := t.failover
	if f == nil || t.status.State != Streaming {
		return
	}

	t.failover = nil
	t.log.Info("failover complete", append(f.logAttrs(),
		"events_skipped", f.skipped,
		"events_recovered", f.recovered,
		"events_orphaned", f.orphaned,
		"interruption", formatDuration(f.interruption))...)
}
