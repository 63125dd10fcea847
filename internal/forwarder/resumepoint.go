package forwarder

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// resumePoint is where earlier sessions have stopped, and thus where this one continues.
//
// The slot alone cannot tell where that is: it sends events again that are already published, and does
// not know if the stream has lost some.
type resumePoint struct {
	ledger.Resumption

	// newest is the newest receipt that agrees with the stream.
	newest checkpoint.Receipt

	earlier earlierWork
}

// earlierWork describes the events that may arrive again, although an earlier session has dealt with them
// without publishing them.
type earlierWork struct {
	// deadLetters has the positions of dead letters and held events. deadLetterLSN is at or after their commits.
	deadLetters   map[decode.Position]bool
	deadLetterLSN pglogrepl.LSN

	// supersededLSN is zero unless the slot predates a failover. Say that a promoted server has kept a slot
	// at 100, although a replacement began at 300. The row that committed at 200 has then been published
	// from the table, or given up. So the slot's events before supersededLSN are omitted.
	supersededLSN pglogrepl.LSN

	// lastQueued is the position of the last event that was queued when the session began, or nothingQueued. A
	// leader has dealt with every event before it, even if the stream has lost the messages since.
	lastQueued decode.Position
}

// findResumePoint records the session in the ledger, makes the ledger agree with the stream, and returns
// where delivery continues. It has no time limit, because rewinding the receipts of a large stream takes a while.
func (s *session) findResumePoint(ctx context.Context) (point resumePoint, err error) {
	if point.Resumption, err = s.recordSessionStart(ctx); err != nil {
		return resumePoint{}, err
	}

	if point.newest, err = s.rewindToStream(ctx); err != nil {
		return resumePoint{}, err
	}

	if err := s.ledger.UnscheduleAfterUpgrade(ctx); err != nil {
		return resumePoint{}, err
	}

	if point.earlier.lastQueued, err = s.ledger.LastPosition(ctx); err != nil {
		return resumePoint{}, err
	}

	deadLetters, storedLSN, err := s.loadDeadLetters(ctx, point.newest.Mark, point.earlier.lastQueued)
	if err != nil {
		return resumePoint{}, fmt.Errorf("read dead letters: %w", err)
	}

	point.earlier.deadLetters = deadLetters
	point.earlier.deadLetterLSN = storedLSN

	if s.primary.slotPredatesPromotion() {
		point.earlier.supersededLSN = point.RecordedLSN
	}

	if err := s.recordLossesBeforeFailover(ctx, point); err != nil {
		return resumePoint{}, err
	}

	return point, nil
}

// recordSessionStart records the start of the session in the ledger. It first checks the identity of the
// database, because the record overwrites the evidence that the database was restored from a backup.
func (s *session) recordSessionStart(ctx context.Context) (ledger.Resumption, error) {
	identity := reconcile.IdentityOptions{RefuseNewCluster: !s.cfg.AcceptNewCluster}
	if err := s.setup.checkIdentity(ctx, s.stream, identity); err != nil {
		return ledger.Resumption{}, err
	}

	if err := s.ledger.Acquire(ctx, s.primary.acquisition()); err != nil {
		return ledger.Resumption{}, err
	}

	s.isRecorded = true

	return s.ledger.Resume(ctx, s.primary.acquisition(), s.fingerprint)
}

// rewindToStream returns the newest receipt that agrees with the stream. If the stream has been
// rolled back, it queues the events of the lost messages before their sequences can be reused.
func (s *session) rewindToStream(ctx context.Context) (checkpoint.Receipt, error) {
	continuity, err := ledger.CheckContinuityOnTimeline(ctx, s.ledger, s.stream, s.primary.Timeline)
	if err != nil {
		return checkpoint.Receipt{}, err
	}

	if continuity.Outcome == ledger.Recreated {
		return checkpoint.Receipt{}, rules.ContinuityError(s.cfg.Outbox, continuity)
	}

	if continuity.Outcome == ledger.Intact {
		return s.resumeInCopy(ctx, continuity.Newest, continuity.Stream)
	}

	// The new messages must be distinguishable from the lost ones by their times. NATS has usually been down for
	// longer than this wait.
	untilDistinguishable := continuity.Newest.Mark.MessageBefore.Sub(continuity.Stream.ServerTime)
	if !sleep(ctx, min(untilDistinguishable, 2*s.cfg.clockTolerance)) {
		return checkpoint.Receipt{}, ctx.Err()
	}

	if err := s.ledger.Rewind(ctx, continuity, ledger.Queued); err != nil {
		return checkpoint.Receipt{}, err
	}

	s.log.Warn("the stream has lost its newest messages",
		"stream", s.cfg.Stream,
		"acknowledged_sequence", continuity.Newest.Mark.Sequence,
		"last_sequence", continuity.Stream.LastSequence,
		"effect", "the missing events are republished from the table before newer ones")

	return s.resumeInCopy(ctx, continuity.Rewound(ledger.Queued), continuity.Stream)
}

// loadDeadLetters returns the dead letters of all events that may arrive again.
func (s *session) loadDeadLetters(
	ctx context.Context, mark checkpoint.Mark, lastQueued decode.Position,
) (map[decode.Position]bool, pglogrepl.LSN, error) {
	fromLSN := s.primary.ConfirmedLSN

	// Queued events can precede the slot, but not the mark. If the mark is from a former cluster, its local
	// position is zero, and all dead letters are loaded.
	if lastQueued != nothingQueued {
		fromLSN = min(fromLSN, mark.PositionIn(s.primary.SystemID).CommitLSN, lastQueued.CommitLSN)
	}

	return s.deadLetters.loadDeadLetters(ctx, s.primary.source(), fromLSN)
}

// resumeInCopy prepares a session for a stream that has been restored from a backup, or copied. It returns
// the receipt from which the publisher continues, which is newest if the stream has not been replaced.
//
// Say that the events A, B and C are queued for a refill. An operator then supplies a copy of the stream
// that has only A and C. The publisher resumes after C, and never sends B. If B still has a row, the audit
// finds it. If the row is gone, this is the last chance to notice the loss.
func (s *session) resumeInCopy(ctx context.Context, newest checkpoint.Receipt, status sink.StreamStatus) (checkpoint.Receipt, error) {
	if newest.Mark.IsOfStream(status.CreatedAt) || !status.RemovesOnlyOldest() {
		return newest, nil
	}

	oldest, err := ledger.ReadOldestEvent(ctx, s.stream, s.cfg.Source)
	if err != nil || oldest == (ledger.OldestEvent{}) {
		return newest, err
	}

	absent, err := s.findQueuedWithoutMessage(ctx, oldest.Position(), newest.Mark.Sequence+1, status.LastSequence)
	if err != nil {
		return checkpoint.Receipt{}, err
	}

	refills := slices.DeleteFunc(absent, func(event republish.Event) bool { return !event.IsRefill })

	if err := s.lostRows().recordIfDeleted(ctx, refills); err != nil {
		return checkpoint.Receipt{}, err
	}

	return s.ledger.ResumeInCopy(ctx, newest, status, oldest)
}

// recordLossesBeforeFailover examines the queued events that a leader has passed before a failover, without
// publishing them. That leader has stored a dead letter or an incident for each, but the failover may have lost it.
//
// The stream has later messages, so this session's first receipt removes those events from the queue. If an event
// still has its row, the audit finds it. If the row is gone, this is the last chance to notice the loss.
func (s *session) recordLossesBeforeFailover(ctx context.Context, point resumePoint) error {
	hasHadFailover := s.primary.Timeline > 1
	if !hasHadFailover || point.earlier.lastQueued == nothingQueued {
		return nil
	}

	mark := point.newest.Mark
	markPosition := mark.PositionIn(s.primary.SystemID)

	page, err := republish.ReadPage(ctx, s.ledger, markPosition)
	if err != nil {
		return err
	}

	// The queue is in order, so its first event shows whether any is from before the failover.
	if len(page.Events) == 0 || !s.primary.predatesFailover(page.Events[0].Position) {
		return nil
	}

	status, err := s.stream.Status(ctx)
	if err != nil {
		return err
	}

	firstSequence := ledger.ScanStart(ctx, s.stream, status, mark.Sequence, point.newest.IdleAt)

	absent, err := s.findQueuedWithoutMessage(ctx, markPosition, firstSequence, status.LastSequence)
	if err != nil {
		return err
	}

	var inDoubt []republish.Event

	for _, event := range absent {
		position := event.Position

		// A released event keeps its dead letter until it has a receipt.
		isReleased := event.DeadLetter != 0 && !event.IsRefill
		hasDeadLetter := isReleased || point.earlier.deadLetters[position]

		// The publisher deals with the events that the slot sends again.
		firstResentLSN := max(s.primary.ConfirmedLSN, point.earlier.supersededLSN)
		isResent := !position.IsBetweenCommits() && position.CommitLSN >= firstResentLSN

		isAccountedFor := hasDeadLetter || isResent || event.IsPruned
		if s.primary.predatesFailover(position) && !isAccountedFor {
			inDoubt = append(inDoubt, event)
		}
	}

	return s.lostRows().recordIfDeleted(ctx, inDoubt)
}

// findQueuedWithoutMessage returns the queued events that the publisher is going to skip, although no message from
// firstSequence to lastSequence has their ID. It ignores the events up to the position after.
func (s *session) findQueuedWithoutMessage(ctx context.Context, after decode.Position, firstSequence, lastSequence uint64) ([]republish.Event, error) {
	page, err := republish.ReadPage(ctx, s.ledger, after)
	if err != nil || len(page.Events) == 0 {
		return nil, err
	}

	var (
		present eventid.Set
		last    decode.Position
		absent  []republish.Event
	)

	err = s.stream.Scan(ctx, firstSequence, lastSequence, func(m *stream.MessageInfo) error {
		if m.SourceName() == s.cfg.Source {
			present.Add(m.EventID)
		}

		if m.Source == s.primary.source() && !m.IsForwarded() {
			last, _ = decode.ParsePosition(m.Position) // The session fails later if it is invalid.
		}

		return nil
	})

	for err == nil && len(page.Events) > 0 && after.Compare(last) < 0 {
		for _, event := range page.Events {
			isPassed := !event.IsNoop() && event.Position.Compare(last) < 0
			if isPassed && !present.Contains(event.ID) {
				absent = append(absent, event)
			}
		}

		after = page.End
		page, err = republish.ReadPage(ctx, s.ledger, after)
	}

	return absent, err
}
