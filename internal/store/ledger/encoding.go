package ledger

import (
	"encoding/binary"
	"errors"
	"strings"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// A row of outbox_receipt stores its events in two columns: event_ids is an array that SQL can join
// with the outbox table, and positions packs everything else into bytes.

// NormalizeID returns an event ID as receipts store it. It changes only IDs that PostgreSQL would
// reject as text.
func NormalizeID(id string) string {
	return strings.ReplaceAll(strings.ToValidUTF8(id, "?"), "\x00", "?")
}

// positionSize is the size of a timeline, a commit LSN and an ordinal.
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
