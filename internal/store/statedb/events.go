package statedb

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
)

// EventColumnsSQL is the select list for [EventColumns].
const EventColumnsSQL = `event_ids, positions, reasons, dead_letters`

// EventColumns is a list of events as a row stores it, with one array for each field of [checkpoint.Event].
// The arrays other than IDs are empty if no event has a value for them.
type EventColumns struct {
	IDs []string

	// Positions is the concatenation of the encoded positions.
	Positions []byte

	Reasons     []string
	DeadLetters []int64
}

// EncodeEvents returns the columns for some events.
func EncodeEvents(events []checkpoint.Event) EventColumns {
	columns := EventColumns{IDs: make([]string, len(events)), Positions: make([]byte, 0, len(events)*positionSize)}

	if slices.ContainsFunc(events, func(e checkpoint.Event) bool { return e.Republished != "" }) {
		columns.Reasons = make([]string, len(events))
	}
	if slices.ContainsFunc(events, func(e checkpoint.Event) bool { return e.DeadLetter != 0 }) {
		columns.DeadLetters = make([]int64, len(events))
	}

	for i, event := range events {
		columns.IDs[i] = eventid.Normalize(event.ID)
		columns.Positions = appendPosition(columns.Positions, event.Position)

		if columns.Reasons != nil {
			columns.Reasons[i] = event.Republished
		}
		if columns.DeadLetters != nil {
			columns.DeadLetters[i] = event.DeadLetter
		}
	}

	return columns
}

var errCorrupt = errors.New("a row of the state schema has arrays of different lengths")

// Decode is the inverse of [EncodeEvents]. A field whose array is empty is zero in all events.
func (c EventColumns) Decode() ([]checkpoint.Event, error) {
	for _, length := range []int{len(c.Positions) / positionSize, len(c.Reasons), len(c.DeadLetters)} {
		if length != 0 && length != len(c.IDs) {
			return nil, errCorrupt
		}
	}

	events := make([]checkpoint.Event, len(c.IDs))

	for i, id := range c.IDs {
		events[i].ID = id

		if len(c.Positions) >= positionSize {
			events[i].Position = DecodePosition(c.Positions[i*positionSize:])
		}
		if len(c.Reasons) > 0 {
			events[i].Republished = c.Reasons[i]
		}
		if len(c.DeadLetters) > 0 {
			events[i].DeadLetter = c.DeadLetters[i]
		}
	}

	return events, nil
}

// positionSize is the size of a timeline, a commit LSN and an ordinal.
const positionSize = 4 + 8 + 8

// EncodePosition returns an encoding that sorts bytewise in the order of positions.
func EncodePosition(p decode.Position) []byte {
	return appendPosition(nil, p)
}

func appendPosition(b []byte, p decode.Position) []byte {
	b = binary.BigEndian.AppendUint32(b, p.Timeline)
	b = binary.BigEndian.AppendUint64(b, uint64(p.CommitLSN))

	return binary.BigEndian.AppendUint64(b, p.Ordinal)
}

// DecodePosition is the inverse of [EncodePosition]. An empty value is the zero position.
func DecodePosition(b []byte) decode.Position {
	if len(b) < positionSize {
		return decode.Position{}
	}

	return decode.Position{
		Timeline:  binary.BigEndian.Uint32(b),
		CommitLSN: pglogrepl.LSN(binary.BigEndian.Uint64(b[4:])),
		Ordinal:   binary.BigEndian.Uint64(b[12:]),
	}
}
