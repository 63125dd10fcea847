package forwarder

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// resumePoint is where earlier sessions have stopped, and thus where this one continues.
//
// The slot alone cannot tell where that is: it resends events that are already published, and does
// not know if the stream has lost some. The ledger in PostgreSQL can. Each of its receipts names
// delivered events and the high-water mark, which is the stream's newest event at that time. The
// ledger also lists the owed events, which have to be published from the table, as after a loss or
// for a replay.
type resumePoint struct {
	ledger.Resumption

	// newest is the newest receipt that agrees with the stream.
	newest ledger.Receipt

	// lastOwed is the position of the last owed event, or nothingOwed.
	lastOwed decode.Position

	// window is the publisher's buffer. It is empty, but knows which events to omit.
	window *window
}

// resume records the session in the ledger, makes the ledger agree with the stream, and returns
// where delivery continues.
func (s *session) resume(ctx context.Context) (point resumePoint, err error) {
	ctx, cancel := context.WithTimeout(ctx, resumeTimeout)
	defer cancel()

	if point.Resumption, err = s.recordSessionStart(ctx); err != nil {
		return resumePoint{}, err
	}

	if point.newest, err = s.rewindToStream(ctx); err != nil {
		return resumePoint{}, err
	}

	if point.lastOwed, err = s.ledger.LastOwed(ctx); err != nil {
		return resumePoint{}, err
	}

	point.window, err = s.resumeWindow(ctx, point.Resumption, point.newest.Mark, point.lastOwed)

	return point, err
}

// resumeTimeout is generous because rewinding the receipts of a large stream takes a while.
const resumeTimeout = 2 * time.Minute

// recordSessionStart records the start of the session in the ledger. It first checks the identity of the
// database, because the record overwrites the evidence that the database was restored from a backup.
func (s *session) recordSessionStart(ctx context.Context) (ledger.Resumption, error) {
	identity := reconcile.IdentityOptions{RefuseNewCluster: !s.cfg.AcceptNewCluster}
	if err := s.setup.checkIdentity(ctx, s.stream, identity); err != nil {
		return ledger.Resumption{}, err
	}

	if err := s.ledger.Acquire(ctx, s.origin.acquisition()); err != nil {
		return ledger.Resumption{}, err
	}

	s.isRecorded = true

	return s.ledger.Resume(ctx, s.origin.acquisition(), s.fingerprint)
}

// rewindToStream returns the newest receipt that agrees with the stream. If the stream has been
// rolled back, it makes the receipts of the lost messages owed before their sequences can be reused.
func (s *session) rewindToStream(ctx context.Context) (ledger.Receipt, error) {
	continuity, err := ledger.CheckContinuity(ctx, s.ledger, s.stream)
	if err != nil {
		return ledger.Receipt{}, err
	}

	if continuity.Outcome == ledger.Recreated {
		return ledger.Receipt{}, rules.ContinuityError(s.cfg.Outbox, continuity)
	}

	if continuity.Outcome == ledger.Intact {
		return s.adoptStream(ctx, continuity.Newest, continuity.Stream)
	}

	if err := s.ledger.Rewind(ctx, continuity, ledger.Owed); err != nil {
		return ledger.Receipt{}, err
	}

	s.log.Warn("stream rolled back",
		"stream", s.cfg.Stream,
		"acknowledged_sequence", continuity.Newest.Mark.Sequence,
		"last_sequence", continuity.Stream.LastSequence,
		"effect", "the missing events are republished from the table before newer ones")

	return s.adoptStream(ctx, continuity.Rewound(ledger.Owed), continuity.Stream)
}

// resumeWindow returns a window that omits the events which earlier sessions have dealt with.
func (s *session) resumeWindow(ctx context.Context, resumption ledger.Resumption, mark ledger.Mark, lastOwed decode.Position) (*window, error) {
	// Load the dead letters of all events that may arrive. Owed events can precede the slot, but not
	// the mark. If the mark is from a former cluster, its local position is zero, and all dead letters
	// are loaded.
	fromLSN := s.origin.ConfirmedLSN

	if lastOwed != nothingOwed {
		local := highWaterMark{Mark: mark, localSystemID: s.origin.SystemID}
		fromLSN = min(fromLSN, local.localPosition().CommitLSN, lastOwed.CommitLSN)
	}

	deadLetters, storedLSN, err := s.deadLetters.loadDeadLetters(ctx, s.origin.source(), fromLSN)
	if err != nil {
		return nil, fmt.Errorf("read dead letters: %w", err)
	}

	window := newWindow(s.queue, s.cfg.MaxInFlight, s.origin.slotPosition())
	window.omitDeadLetters(deadLetters, storedLSN)

	// A promoted server may have an outdated copy of the slot, which resends events that the ledger has
	// already dealt with.
	if s.origin.slotPredatesPromotion() {
		window.supersededLSN = resumption.RecordedLSN
	}

	return window, nil
}
