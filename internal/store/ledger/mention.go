package ledger

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// Mention is what one receipt says about one event. A receipt is a row of outbox_receipt that records the
// same thing for many events, such as that the stream has stored them. Several receipts may name the same
// event, for example that of its delivery and that of a replay.
type Mention struct {
	Event
	State State

	// HasAgedOut means that the event is [Skipped] only because it precedes a restored or copied stream.
	HasAgedOut bool

	// AcceptedAt is when an operator accepted the incident or gave up the event, and AcceptedBy is the role.
	// Both are nil otherwise.
	AcceptedAt *time.Time
	AcceptedBy *string

	// The message of a stored event lies between these sequences, most likely at Sequence.
	FirstSequence uint64
	LastSequence  uint64
	Sequence      uint64

	// HasExactSequence means that the receipt's range has no other messages, so Sequence is certain.
	HasExactSequence bool

	// StoredAt is when the receipt was written.
	StoredAt time.Time

	// These describe the receipt. writer is the transaction that wrote it; see writerSQL.
	receiptID int64
	number    int64
	writer    uint64
}

// IsStoredBefore reports whether the event was delivered before a transaction began.
func (m Mention) IsStoredBefore(xid uint64) bool {
	return m.State == Stored && m.writer < xid
}

// writerSQL is the ID of the transaction that wrote a receipt. It is zero for a receipt of a former
// cluster, which precedes every transaction of this one.
const writerSQL = `CASE WHEN system_id IN ('', ` + systemIDSQL + `) THEN stored_by::text::numeric ELSE 0 END`

// foundReceiptColumnsSQL is the select list for a [foundReceipt].
const foundReceiptColumnsSQL = `
	id, coalesce(number, 0), state, accepted_at, accepted_by, first_seq, last_seq, stored_at, event_ids, positions,
	` + writerSQL + `, reason = 'aged-out'`

// foundReceipt is a row of outbox_receipt, with the columns from which its mentions are derived.
type foundReceipt struct {
	ID, Number        int64
	State             State
	AcceptedAt        *time.Time
	AcceptedBy        *string
	FirstSeq, LastSeq uint64
	StoredAt          time.Time
	EventIDs          []string
	Positions         []byte
	Writer            uint64
	HasAgedOut        bool
}

// hasExactSequences reports whether the sequence of each event is certain. In a shared stream, three events may lie
// anywhere in sequences 10 to 19. In 10 to 12, they cannot.
func (r foundReceipt) hasExactSequences() bool {
	return r.FirstSeq+uint64(len(r.EventIDs)) == r.LastSeq+1
}

// mentionAt returns what the receipt says about its ith event. events are its unpacked events, or nil.
func (r foundReceipt) mentionAt(i int, events []Event) Mention {
	m := Mention{
		Event:         Event{ID: r.EventIDs[i]},
		State:         r.State,
		HasAgedOut:    r.HasAgedOut,
		AcceptedAt:    r.AcceptedAt,
		AcceptedBy:    r.AcceptedBy,
		FirstSequence: r.FirstSeq,
		LastSequence:  r.LastSeq,
		Sequence:      r.FirstSeq + uint64(i),
		StoredAt:      r.StoredAt,
		receiptID:     r.ID,
		number:        r.Number,
		writer:        r.Writer,
	}

	m.HasExactSequence = r.hasExactSequences()

	if events != nil {
		m.Event = events[i]
	}

	return m
}

const visitReceiptsSQL = `
	SELECT ` + foundReceiptColumnsSQL + `
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND {filter}
	ORDER BY id`

// visitReceipts reads receipts one at a time, oldest first, and in one snapshot. The arguments of the filter begin at
// $2. The events are nil for a receipt without positions, such as a request. visit must not use the connection.
func (s store) visitReceipts(ctx context.Context, where filter, args []any, visit func(foundReceipt, []Event) error) error {
	statement := strings.Replace(s.sql(visitReceiptsSQL), "{filter}", string(where), 1)

	rows, _ := s.db.Query(ctx, statement, append([]any{binaryMode, s.source}, args...)...) // Err returns the error.
	defer rows.Close()

	for rows.Next() {
		r, err := pgx.RowToStructByPos[foundReceipt](rows)
		if err != nil {
			return fmt.Errorf("read receipts: %w", err)
		}

		events, _ := unpackEvents(r.EventIDs, r.Positions)

		if err := visit(r, events); err != nil {
			return err
		}
	}

	if err := rows.Err(); err != nil {
		return fmt.Errorf("read receipts: %w", err)
	}

	return nil
}
