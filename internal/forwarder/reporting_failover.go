package forwarder

import (
	"log/slog"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"
	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// failoverSummary collects the consequences of a failover, from its detection until its result is
// known. At other times, it ignores what it is told.
//
// After a PostgreSQL standby server is promoted, an operator wants to know whether events were lost.
// No single forwarder can tell, because the leader may change meanwhile. Each one therefore adds its
// findings to a shared record in PostgreSQL, and logs "failover complete" once that has the answer.
type failoverSummary struct {
	board *statusBoard
	hints *hinter
	log   *slog.Logger

	// pending is nil unless this process has yet to log a summary. The board's lock guards it.
	pending *failover
}

// begin logs a failover, and starts to count its consequences.
func (s *failoverSummary) begin(f *failover) {
	s.board.mu.Lock()
	defer s.board.mu.Unlock()

	s.pending = f
	s.board.announce()

	s.log.Warn("failover detected", append(f.logAttrs(), "effect", f.effect())...)
}

// update modifies the failover under the lock, if one is in progress.
func (s *failoverSummary) update(modify func(*failover)) {
	s.board.mu.Lock()
	defer s.board.mu.Unlock()

	if s.pending != nil {
		modify(s.pending)
	}
}

// endOutage is called on entering Streaming or Standby. The caller must hold the board's lock.
func (s *failoverSummary) endOutage(outage time.Duration) {
	if s.pending != nil {
		s.pending.outage += outage
	}
}

func (s *failoverSummary) countAlreadyStored(events int) {
	s.update(func(f *failover) { f.AlreadyStored += int64(events) })
}

// countRecovered counts the acknowledged events that the recover command has queued.
func (s *failoverSummary) countRecovered(stored []*entry) {
	s.update(func(f *failover) {
		for _, e := range stored {
			if e.event.Republished == string(ledger.ReasonRecover) {
				f.Recovered++
			}
		}
	})
}

// noteCaughtUp is called by a leader that has delivered the backlog.
func (s *failoverSummary) noteCaughtUp() {
	s.update(func(f *failover) {
		if !f.HasCaughtUp && s.board.status.State == Streaming {
			f.HasCaughtUp = true
			s.board.announce()
		}
	})
}

// findings returns what this process knows about the failover in progress.
func (s *failoverSummary) findings() (own ledger.Failover, isPending bool) {
	s.update(func(f *failover) {
		own = f.Failover
		isPending = true
	})

	return own, isPending
}

// conclude logs the result of the pending failover and forgets it, provided that the combined record
// of all forwarders is complete, and that this process is streaming or standing by again.
func (s *failoverSummary) conclude(combined ledger.Failover) {
	s.update(func(f *failover) {
		hasResult := combined.IsComplete && combined.To.Timeline == f.To.Timeline
		if !hasResult || !s.board.status.State.isReady() {
			return
		}

		f.Failover = combined
		s.pending = nil
		s.logResult(f)
	})
}

func (s *failoverSummary) logResult(f *failover) {
	const noLoss = "nothing was lost: no event of the new primary is missing, and none is orphaned"

	loss := f.describeLoss()

	attrs := append(f.logAttrs(),
		"events_already_stored", f.AlreadyStored,
		"events_recovered", f.Recovered,
		"events_orphaned", f.Orphaned,
		"outage", formatDuration(f.outage))

	if loss == "" {
		s.log.With("result", noLoss).Info("failover complete", attrs...)

		return
	}

	s.log.With("result", loss).Warn("failover complete", append(attrs, "hint", s.hints.command("status"))...)
}

// failover is a promotion that this process has noticed, and what it has meant for events so far.
type failover struct {
	ledger.Failover

	// switchLSN is where the new primary's history leaves the old primary's timeline.
	switchLSN pglogrepl.LSN

	// outage is the time until this process was streaming or standing by again.
	outage time.Duration
}

func (f *failover) effect() string {
	switch f.Slot {
	case ledger.SlotSurvived:
		return "the slot survived, and delivery resumes from it"
	case ledger.SlotLost:
		return "the slot did not survive; its replacement begins with the undelivered rows"
	default:
		return "the slot has been advanced or recreated since the promotion; the result follows once the leader has caught up"
	}
}

func (f *failover) logAttrs() []any {
	return []any{
		"old_primary", f.From.Address,
		"new_primary", f.To.Address,
		"old_timeline", f.From.Timeline,
		"timeline", f.To.Timeline,
		"switch_lsn", f.switchLSN.String(),
		"slot_outcome", string(f.Slot),
	}
}

// describeLoss returns what the failover has done to events, or "" if it has done no harm.
func (f *failover) describeLoss() string {
	var clauses []string

	if f.Lost > 0 {
		clauses = append(clauses, "at least "+english.Plural(int(f.Lost), "event", "")+" may be lost: neither message nor row is left")
	}
	if f.Orphaned > 0 {
		clauses = append(clauses, english.Plural(int(f.Orphaned), "event is", "events are")+" orphaned: published, but lost by PostgreSQL")
	}
	if f.Missing > 0 {
		clauses = append(clauses, english.Plural(int(f.Missing), "event is", "events are")+" missing from the stream, but can be recovered")
	}

	return strings.Join(clauses, "; ")
}
