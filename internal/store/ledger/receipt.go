package ledger

import (
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Receipt is the record in PostgreSQL that the stream has acknowledged some events. The leader stores
// it before it lets the replication slot advance past those events. A row of the outbox table counts
// as delivered only if a receipt lists it.
//
// This type represents the state [Stored], except in the results of [OwedQueue.OwedAfter].
type Receipt struct {
	// Number counts the leader's receipts for a source from 1.
	Number int64

	// Events are in stream order. Their messages lie between FirstSequence and Mark.Sequence.
	Events        []Event
	FirstSequence uint64
	Mark          Mark

	// IdleAt, if set, is a time at which the source had published nothing after Mark. In a shared
	// stream, it spares the next leader the messages of others up to then; see [ScanStart].
	IdleAt time.Time

	// ReleasedLSN is the LSN to which the slot may advance once the receipt is stored, or zero.
	ReleasedLSN pglogrepl.LSN

	// Timeline, unless zero, is the only timeline on which the receipt may be stored. A server that has
	// been promoted since may not have the rows.
	Timeline uint32

	// Pruned means that prune has deleted rows of the receipt, and that their absence is no loss.
	Pruned bool

	// StoredAt is set by PostgreSQL.
	StoredAt time.Time
}

// Event identifies a published event. Together with its outbox row it determines the message.
type Event struct {
	ID       string
	Position decode.Position

	// Republished is the [Reason] for which the event was published from its row, or empty.
	Republished string

	// DeadLetter is the number of the dead letter that is retried, or zero.
	DeadLetter int64
}

// Mark is a high-water mark: how far an outbox has progressed, both in commit order and in the
// stream. The zero value precedes everything.
type Mark struct {
	// Position and EventID identify the last event. Positions can be compared only within the
	// PostgreSQL cluster that SystemID names. EventID is empty if the event was not published.
	SystemID string
	Position decode.Position
	EventID  string

	// Sequence and MessageID identify the last message, which need not be that of the last event. Say
	// that event A is stored at sequence 10, and the stream then rejects B as a duplicate of a
	// message that it has at 4. The mark has the position of B, but still the message of A.
	Sequence  uint64
	MessageID string

	// StreamCreatedAt is the creation time of the stream that Sequence refers to.
	StreamCreatedAt time.Time

	// MessageAt is when the last message was stored, or slightly before, on the clock of NATS.
	MessageAt time.Time

	// ServerID identifies the nats-server process that may have the last message only in memory. It is
	// empty once the message is on disk or has been removed on purpose. See [ServerAtRisk].
	ServerID string
}

// IsOfStream reports whether a stream has the creation time of the one that the mark refers to.
func (m Mark) IsOfStream(status sink.StreamStatus) bool {
	// PostgreSQL stores only microseconds.
	return status.CreatedAt.Sub(m.StreamCreatedAt).Abs() < time.Millisecond
}

// State says what has become of the events of a receipt.
type State string

const (
	// Stored means that the stream has acknowledged them.
	Stored State = "stored"

	// Owed means that the leader is to publish them from the table.
	Owed State = "owed"

	// Skipped means that a backfill or an operator has chosen not to publish them.
	Skipped State = "skipped"

	// Lost means that neither their messages nor their rows are left.
	Lost State = "lost"

	// Orphaned means that they were published, but that a failover has destroyed their transactions.
	Orphaned State = "orphaned"
)

// SyncPeriod is how long after its acknowledgement a message is assumed to be on disk. By default,
// nats-server calls fsync every two minutes.
const SyncPeriod = 5 * time.Minute
