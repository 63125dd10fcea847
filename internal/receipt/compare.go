package receipt

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// history is the part of [Ledger] that Compare reads.
type history interface {
	Latest(ctx context.Context, maxNumber int64, maxSequence uint64) (Receipt, error)
}

// stream is the part of [jsadmin.Reader] that this package uses.
type stream interface {
	Status(ctx context.Context) (sink.StreamStatus, error)
	Message(ctx context.Context, sequence uint64) (*jsadmin.MessageInfo, error)
	FirstSince(ctx context.Context, at time.Time) (*jsadmin.MessageInfo, error)
}

// Outcome describes how a stream relates to the receipts.
type Outcome int

const (
	// Intact means that the stream agrees with the newest receipt.
	Intact Outcome = iota

	// RolledBack means that the stream has lost its newest messages, as in a power failure.
	RolledBack

	// Recreated means that this is a different stream, which has none of the messages. That may be
	// intentional, so an operator decides whether it is refilled.
	Recreated
)

// ErrRolledBack reports that the stream has lost acknowledged messages. The next session of a
// forwarder republishes them.
var ErrRolledBack error = &fault.Error{
	Class: fault.Transient,
	Code:  fault.CodeStreamRolledBack,
	What:  "the stream has lost acknowledged messages",
	Hint:  "outbox-cdc status",
}

// Comparison is the result of [Compare]. Its receipts have no Events, and are zero where no such
// receipt exists.
type Comparison struct {
	Outcome Outcome
	Stream  sink.StreamStatus

	// Newest is the newest receipt.
	Newest Receipt

	// Valid is the newest receipt that the stream agrees with.
	Valid Receipt
}

// Err returns the outcome as an error, or nil if the stream is intact.
func (c Comparison) Err() error {
	switch c.Outcome {
	case RolledBack:
		return ErrRolledBack
	case Recreated:
		message := fmt.Sprintf("stream %q was recreated and has none of the delivered events; "+
			"recover refills it, and recover --accept --yes continues without them", c.Stream.Name)

		return fault.NewOperator(fault.CodeStreamRecreated, message, fault.HintRecover, nil)
	default:
		return nil
	}
}

// Compare finds the newest receipt that the stream agrees with. It changes nothing, and is safe
// while a leader is publishing.
func Compare(ctx context.Context, receipts history, stream stream) (Comparison, error) {
	// Read the receipt first. One written after the stream's status would look like a rollback.
	newest, err := receipts.Latest(ctx, math.MaxInt64, math.MaxInt64)
	if err != nil {
		return Comparison{}, err
	}

	status, err := stream.Status(ctx)
	if err != nil {
		return Comparison{}, err
	}

	c := Comparison{Stream: status, Newest: newest, Valid: newest}
	for {
		agrees, err := Agrees(ctx, stream, status, c.Valid.Mark)
		if err != nil {
			return Comparison{}, err
		}
		if agrees {
			break
		}

		// A stream that began after this receipt has no message of an older one either.
		maxSequence := status.LastSequence
		if beganAfter(status, c.Valid.Mark) {
			maxSequence = 0
		}

		c.Outcome = RolledBack
		c.Valid, err = receipts.Latest(ctx, c.Valid.Number-1, maxSequence)
		if err != nil {
			return Comparison{}, err
		}
	}

	lostEverything := c.Outcome == RolledBack && c.Valid.Mark.Sequence == 0
	if lostEverything && isDifferentStream(status, newest.Mark) {
		c.Outcome = Recreated
	}

	return c, nil
}

// isDifferentStream reports whether the creation time suggests another stream than the mark's.
// That alone proves nothing: nats-server 2.12 resets the time if a stream is updated between two
// restarts.
func isDifferentStream(status sink.StreamStatus, mark Mark) bool {
	// PostgreSQL stores only microseconds.
	sameCreationTime := status.CreatedAt.Sub(mark.StreamCreatedAt).Abs() < time.Millisecond
	restoredFromBackup := status.Messages > 0 && status.FirstTime.Before(status.CreatedAt)

	return !sameCreationTime && !restoredFromBackup
}

// beganAfter reports whether the stream was recreated with a first_seq that skips the mark's
// sequence. Raising first_seq on the same stream is merely a purge.
func beganAfter(status sink.StreamStatus, mark Mark) bool {
	return status.InitialSequence > mark.Sequence && isDifferentStream(status, mark)
}

// Agrees reports whether the stream has reached the mark's sequence and has no other message
// there. Retention, purge and delete remove a message but never release its sequence for reuse;
// a power failure or a restore does. The status must be more recent than the mark.
func Agrees(ctx context.Context, stream stream, status sink.StreamStatus, mark Mark) (bool, error) {
	if mark.Sequence == 0 {
		return true, nil
	}

	message, err := stream.Message(ctx, mark.Sequence)
	if err != nil {
		return false, err
	}
	if message == nil {
		return mark.Sequence <= status.LastSequence && !beganAfter(status, mark), nil
	}

	return message.MessageID == mark.MessageID, nil
}

const (
	// CheapScan is a number of messages whose headers can be read in about a second.
	CheapScan = 100_000

	// maxClockSkew is the tolerated difference between the clocks of PostgreSQL and NATS.
	maxClockSkew = 2 * time.Minute
)

// ScanStart returns the sequence from which to search for messages that have no receipt. Normally
// that is afterSeq+1. If other publishers have since added more than CheapScan messages, those
// stored before idleAt are skipped; see [Receipt.IdleAt].
func ScanStart(ctx context.Context, stream stream, status sink.StreamStatus, afterSeq uint64, idleAt time.Time) uint64 {
	if idleAt.IsZero() || status.LastSequence <= afterSeq+CheapScan {
		return afterSeq + 1
	}

	first, err := stream.FirstSince(ctx, idleAt.Add(-maxClockSkew))
	if err != nil {
		// Reading every message is slower, but equally correct.
		return afterSeq + 1
	}

	start := status.LastSequence - CheapScan
	if first != nil {
		start = min(start, first.Sequence)
	}

	return max(start, afterSeq+1)
}
