package forwarder

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// A failover needs no handling of its own here: the next session resumes as after any other failure.
// This file only tells the operator. It logs "failover detected" when a session finds a promoted
// server, and "failover complete", with what became of the events, once the backlog has been
// delivered.

// slotOutcome tells what a failover has done to the slot. If the new timeline begins at 250, a usable
// slot at 200 has survived. One at 300 has been advanced or created on the new primary, so it no
// longer shows whether it had.
func slotOutcome(health slot.Health, confirmedLSN, switchLSN pglogrepl.LSN) ledger.SlotOutcome {
	switch {
	case health != slot.Usable:
		return ledger.SlotLost
	case confirmedLSN == 0 || confirmedLSN > switchLSN:
		// A slot has no confirmed LSN while it is being created.
		return ledger.SlotUnknown
	default:
		return ledger.SlotSurvived
	}
}

// failover is a promotion that this process has noticed, and what it has meant for events so far.
type failover struct {
	from, to ledger.Primary

	// switchLSN is where the new primary's history leaves the old primary's timeline.
	switchLSN pglogrepl.LSN
	slot      ledger.SlotOutcome

	// alreadyStored counts the events that the slot resent, recovered those that recover queued, and
	// orphaned those in the stream whose transactions are missing from the new primary.
	alreadyStored int
	recovered     int
	orphaned      int

	// outage is the time until this process was streaming again.
	outage time.Duration
}

func (f *failover) effect() string {
	switch f.slot {
	case ledger.SlotSurvived:
		return "the slot survived, and delivery resumes from it"
	case ledger.SlotLost:
		return "the slot did not survive; its replacement begins with the undelivered rows"
	default:
		return "the slot has been advanced or recreated since the promotion; the leader's audit finds any gap"
	}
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

// record returns what is stored about the failover.
func (f *failover) record() ledger.Failover {
	return ledger.Failover{From: f.from, To: f.to, Slot: f.slot, Recovered: int64(f.recovered), Orphaned: int64(f.orphaned)}
}

// detectFailover reports a failover if the server's timeline descends from that of the previous
// primary. Addresses prove nothing, because a proxy or a virtual IP address may hide the change.
func (f *Forwarder) detectFailover(ctx context.Context, server replication.Server) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	timelines, err := decode.ParseTimelineHistory(server.History, server.Timeline)
	if err != nil {
		return fmt.Errorf("read timelines: %w", err)
	}

	previous := f.primary
	if previous == (ledger.Primary{}) {
		// This process may have been started after the failover. Any problem with the ledger is reported later.
		previous, _ = f.ledger.LastPrimary(ctx)
	}

	f.primary = ledger.Primary{Address: server.Address, SystemID: server.SystemID, Timeline: server.Timeline}
	f.report.board.setPrimary(f.primary)

	// The history lists the ancestors of the current timeline, so it has the previous one only after a
	// promotion.
	index := slices.IndexFunc(timelines.Switches, func(s decode.TimelineSwitch) bool {
		return s.Timeline == previous.Timeline
	})
	if index < 0 || server.SystemID != previous.SystemID {
		return nil
	}

	health, err := f.slotWatcher.readSlotHealth(ctx)
	if err != nil {
		// The next attempt has to detect the failover again.
		f.primary = previous

		return err
	}

	switchLSN := timelines.Switches[index].EndLSN

	f.report.failover.begin(&failover{
		from:      previous,
		to:        f.primary,
		switchLSN: switchLSN,
		slot:      slotOutcome(health, server.ConfirmedLSN, switchLSN),
	})

	return nil
}

// failoverSummary collects the consequences of a failover, from its detection until the backlog has
// been delivered. At other times, it ignores what it is told.
type failoverSummary struct {
	board *statusBoard
	log   *slog.Logger

	// pending is nil unless this process has yet to log a summary. The board's lock guards it.
	pending *failover
}

// begin logs a failover, and starts to count its consequences.
func (s *failoverSummary) begin(f *failover) {
	s.board.mu.Lock()
	defer s.board.mu.Unlock()

	s.pending = f
	s.board.status.Failover = f.record()
	s.board.announce()

	s.log.Warn("failover detected", append(f.logAttrs(), "effect", f.effect())...)
}

// update modifies the failover under the lock, if one is in progress.
func (s *failoverSummary) update(modify func(*failover)) {
	s.board.mu.Lock()
	defer s.board.mu.Unlock()

	if s.pending != nil {
		modify(s.pending)
		s.board.status.Failover = s.pending.record()
	}
}

// endOutage is called on entering Streaming or Standby. The caller must hold the board's lock.
func (s *failoverSummary) endOutage(state State, outage time.Duration) {
	if state == Standby {
		// The leader logs the summary.
		s.pending = nil
	}

	if s.pending != nil {
		s.pending.outage += outage
	}
}

func (s *failoverSummary) countAlreadyStored(events int) {
	s.update(func(f *failover) { f.alreadyStored += events })
}

// countRecovered counts the acknowledged events that recover has queued.
func (s *failoverSummary) countRecovered(stored []*entry) {
	s.update(func(f *failover) {
		for _, e := range stored {
			if e.event.Republished == string(ledger.ReasonRecover) {
				f.recovered++
			}
		}
	})
}

// countOrphaned records the result of reading back the stream. A later session may find the same
// events again, so results are not added up.
func (s *failoverSummary) countOrphaned(events int) {
	s.update(func(f *failover) { f.orphaned = max(f.orphaned, events) })
}

// complete logs the summary of a failover in progress. The leader calls it when it has
// delivered the backlog.
func (s *failoverSummary) complete() {
	s.board.mu.Lock()
	defer s.board.mu.Unlock()

	f := s.pending
	if f == nil || s.board.status.State != Streaming {
		return
	}

	s.pending = nil
	s.board.announce()

	s.log.Info("failover complete", append(f.logAttrs(),
		"events_already_stored", f.alreadyStored,
		"events_recovered", f.recovered,
		"events_orphaned", f.orphaned,
		"outage", formatDuration(f.outage))...)
}
