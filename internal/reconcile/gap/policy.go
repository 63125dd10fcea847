package gap

import (
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
)

// Decision says what becomes of the undelivered rows that a comparison has found: each [Kind] of row
// is published, given up, or reported to an operator. It is plain data, so a dry run can count its
// effects without committing it.
//
// Rows of the kind deleted are always recorded as lost. Nothing is recorded for other kinds that the
// decision does not mention, so the next comparison finds those rows again.
type Decision struct {
	// Publish lists the kinds that are queued for the leader. Request says why, and at which LSN.
	Publish []Kind
	Request republish.Request

	// Skip and Accept are never published. The ledger records who has accepted an event.
	Skip   []Kind
	Accept []Kind

	// Report lists the kinds that are left to an operator. They replace the gap that the ledger has stored.
	Report []Kind

	// OnlyRecentRows limits the comparison for a new slot to the rows that no audit has checked yet, so
	// that delivery resumes sooner. The next audit compares the whole table.
	OnlyRecentRows bool
}

// Authority says who decides about the undelivered rows.
type Authority uint8

const (
	// ReportOnly is a command that only looks, or a leader that runs with --recover=false.
	ReportOnly Authority = iota

	// Automatic is a forwarder or setup, which makes repairs without being asked.
	Automatic

	// Operator is the recover command.
	Operator
)

// Situation is everything that [Decide] depends on.
type Situation struct {
	Authority Authority

	// Interruption is the result of [ledger.Evidence.Grade]. The loss of the slot is a certain one.
	Interruption ledger.Interruption

	Stage              ledger.SetupStage
	HasSameRowIdentity bool
}

// Decide returns which undelivered rows are published, and which are reported to an operator.
//
// Publishing is not harmless, because a row may have been delivered in a way that the ledger does not
// show. Without an operator, a row is therefore published only if an interruption explains why it has no
// receipt. That is never so for a reported row, which was missing before the interruption.
func Decide(s Situation) Decision {
	request := republish.Request{Reason: republish.ReasonRecover}

	// Until the source has had a slot, the rows without a receipt are its backfill, whichever command or
	// leader finds them.
	if s.Stage != ledger.StageReady {
		request.Reason = republish.ReasonBackfill
	}

	reportAll := Decision{Report: []Kind{Found, Older, Reported}}

	switch {
	case s.Authority == Operator:
		return Decision{Publish: []Kind{Found, Older, Reported}, Request: request}

	case s.Authority == ReportOnly, s.Interruption == ledger.Uninterrupted:
		return reportAll

	// No backfill has been chosen, so a poller may have published the rows long ago.
	case s.Stage == ledger.StageNew:
		return reportAll

	// With another event ID column, every delivered row seems to have no receipt.
	case !s.HasSameRowIdentity:
		return reportAll

	// Say that an old partition has been attached again after its receipts were deleted. The next
	// crash must not publish all its rows again.
	case s.Interruption == ledger.Suspected:
		return Decision{Publish: []Kind{Found}, Request: request, Report: []Kind{Older, Reported}}

	default:
		return Decision{Publish: []Kind{Found, Older}, Request: request, Report: []Kind{Reported}, OnlyRecentRows: true}
	}
}

// ResetsCursor reports whether the audit has to start over after a decision, to check that the queued rows get
// their receipts. The rows of a partial comparison are after the cursor, so the next audit checks them anyway.
func (r Rows) ResetsCursor(decided Decision) bool {
	return !r.IsPartial() && r.Count(decided.Publish...) > 0
}

// Situation returns the situation that the ledger has recorded.
func (b Baseline) Situation(authority Authority) Situation {
	return Situation{
		Authority:          authority,
		Interruption:       b.State.Interruption,
		Stage:              b.State.Stage,
		HasSameRowIdentity: b.HasSameRowIdentity(),
	}
}
