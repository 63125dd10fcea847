package ledger

import (
	"encoding/binary"
	"errors"
	"strings"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// SyncPeriod is how long after its acknowledgement a message is assumed to be on disk. By default,
// nats-server calls fsync every two minutes.
const SyncPeriod = 5 * time.Minute

// Event identifies a published event. Together with its outbox row it determines the message.
type Event struct {
	ID       string
	Position decode.Position

	// Republished is the [Reason] for which the event was published from its row, or empty.
	Republished string

	// DeadLetter is the number of the dead letter that is retried, or zero.
	DeadLetter int64
}

// Mark is a high-water mark: how far a source has progressed, both in its log of events and in the
// stream. The zero value precedes everything.
type Mark struct {
	// Position and EventID identify the last event. Positions can be compared only within the
	// PostgreSQL cluster that SystemID names. EventID is empty if the event was not published.
	SystemID string
	Position decode.Position
	EventID  string

	// Sequence and MessageID identify the last message. It belongs to an earlier event if the
	// stream deduplicated the last one.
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

// Receipt names events that the stream has acknowledged.
type Receipt struct {
	// Number counts the receipts of a source from 1.
	Number int64

	// Events are in stream order. Their messages lie between FirstSequence and Mark.Sequence.
	Events        []Event
	FirstSequence uint64
	Mark          Mark

	// IdleAt, if set, is a time at which the source had published nothing after Mark.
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

// NormalizeID returns an event ID as receipts store it. It changes only IDs that PostgreSQL would
// reject as text.
func NormalizeID(id string) string {
	return strings.ReplaceAll(strings.ToValidUTF8(id, "?"), "\x00", "?")
}

const positionSize = 4 + 8 + 8

// appendPosition appends an encoding that sorts bytewise in the order of positions.
func appendPosition(b []byte, p decode.Position) []byte {
	b = binary.BigEndian.AppendUint32(b, p.Timeline)
	b = binary.BigEndian.AppendUint64(b, uint64(p.CommitLSN))

	return binary.BigEndian.AppendUint64(b, p.Ordinal)
}

// parsePosition is the inverse of appendPosition. An empty value is the zero position.
func parsePosition(b []byte) decode.Position {
	if len(b) < positionSize {
		return decode.Position{}
	}

	return decode.Position{
		Timeline:  binary.BigEndian.Uint32(b),
		CommitLSN: pglogrepl.LSN(binary.BigEndian.Uint64(b[4:])),
		Ordinal:   binary.BigEndian.Uint64(b[12:]),
	}
}

// packedEvents are the columns event_ids and positions.
type packedEvents struct {
	IDs       []string
	Positions []byte
}

// packEvents returns the columns event_ids and positions. For each event, the latter contains the
// position, the length-prefixed Republished value and, for a retry, the number of the dead letter.
func packEvents(events []Event) (ids []string, positions []byte) {
	ids = make([]string, len(events))
	positions = make([]byte, 0, len(events)*(positionSize+1))

	for i, event := range events {
		ids[i] = NormalizeID(event.ID)

		positions = appendPosition(positions, event.Position)
		positions = binary.AppendUvarint(positions, uint64(len(event.Republished)))
		positions = append(positions, event.Republished...)

		if Reason(event.Republished) == ReasonRetry {
			positions = binary.AppendUvarint(positions, uint64(event.DeadLetter))
		}
	}

	return ids, positions
}

var errCorrupt = errors.New("receipt has fewer positions than event IDs")

// unpackEvents is the inverse of packEvents.
func unpackEvents(ids []string, positions []byte) ([]Event, error) {
	events := make([]Event, len(ids))

	for i, id := range ids {
		if len(positions) <= positionSize {
			return nil, errCorrupt
		}

		length, prefixSize := binary.Uvarint(positions[positionSize:])
		rest := positions[positionSize+max(prefixSize, 0):]
		if prefixSize <= 0 || length > uint64(len(rest)) {
			return nil, errCorrupt
		}

		events[i] = Event{ID: id, Position: parsePosition(positions), Republished: string(rest[:length])}
		positions = rest[length:]

		if Reason(events[i].Republished) == ReasonRetry {
			number, size := binary.Uvarint(positions)
			if size <= 0 {
				return nil, errCorrupt
			}

			events[i].DeadLetter = int64(number)
			positions = positions[size:]
		}
	}

	return events, nil
}
