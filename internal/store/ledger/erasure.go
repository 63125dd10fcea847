package ledger

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// An operator who erases an event deletes its row, and then its message. That is no sign that the application deletes
// rows. But until the message is gone, the two look the same. So a deleted row counts at once, and is dismissed later.

// maxErasures is the number of deleted rows that may wait for that decision. An application that deletes its rows soon
// has more, so that a purge of the stream cannot make them all look erased.
const maxErasures = 20

// deletedRows has the rows that were found deleted, by event ID. It is nil once it is certain that others delete rows.
type deletedRows map[string]deletedRow

type deletedRow struct {
	Message  deliveredMessage `json:"message"`
	FoundAt  time.Time        `json:"found_at"`
	IsErased bool             `json:"erased"`
}

// deliveredMessage says between which sequences a message was stored, and about when.
type deliveredMessage struct {
	FirstSeq uint64    `json:"first_seq"`
	LastSeq  uint64    `json:"last_seq"`
	StoredAt time.Time `json:"stored_at"`
}

// narrowedTo returns the range of event i in a receipt of n events.
func (m deliveredMessage) narrowedTo(i, n int) deliveredMessage {
	m.FirstSeq += uint64(i)
	m.LastSeq -= min(m.LastSeq, uint64(n-1-i))

	return m
}

// unexplained returns the event IDs of the rows that are not known to be erased.
func (r deletedRows) unexplained() []string {
	return slices.DeleteFunc(slices.Collect(maps.Keys(r)), func(id string) bool { return r[id].IsErased })
}

const (
	readDeletedRowsSQL = `SELECT deleted_rows FROM {schema}.outbox_source WHERE source = $1`

	writeDeletedRowsSQL = `
		UPDATE {schema}.outbox_source
		SET deleted_rows = nullif($2::jsonb, 'null'), others_delete_rows = $3
		WHERE source = $1`
)

func (d Deletions) readDeletedRows(ctx context.Context) (rows deletedRows, err error) {
	err = d.db.QueryRow(ctx, readDeletedRowsSQL, d.source).Scan(&rows)
	if err != nil && !errors.Is(err, pgx.ErrNoRows) {
		return nil, fmt.Errorf("read state of source %q: %w", d.source, err)
	}

	return rows, nil
}

// updateDeletedRows changes the deleted rows in a transaction, and derives [SourceState.OthersDeleteRows] from them.
func (d Deletions) updateDeletedRows(ctx context.Context, change func(Ledger, deletedRows) (deletedRows, error)) error {
	return d.inTx(ctx, func(tx Ledger) error {
		if err := tx.db.LockSource(ctx); err != nil {
			return err
		}

		rows, err := tx.Deletions.readDeletedRows(ctx)
		if err != nil {
			return err
		}

		// No sample includes these any more.
		maps.DeleteFunc(rows, func(_ string, row deletedRow) bool { return row.IsErased && time.Since(row.FoundAt) > 2*deletionWindow })

		if rows, err = change(tx, rows); err != nil {
			return err
		}

		return tx.db.Exec(ctx, "record that rows are deleted", writeDeletedRowsSQL, d.source, rows, rows == nil || len(rows.unexplained()) > 0)
	})
}

// DismissErased clears [SourceState.OthersDeleteRows] if each deleted row belongs to an erased event: its message is gone
// too, and neither a consumer nor a limit of the stream can have removed that. If the stream cannot be read, the flag stays.
func (d Deletions) DismissErased(ctx context.Context, reader Stream) error {
	rows, err := d.readDeletedRows(ctx)
	if err != nil || len(rows.unexplained()) == 0 {
		return err
	}

	found, isConclusive := d.findErasures(ctx, reader, rows)
	if !isConclusive || (len(found.erased) == 0 && !found.isCertain) {
		return nil
	}

	return d.updateDeletedRows(ctx, func(tx Ledger, current deletedRows) (deletedRows, error) {
		for _, id := range found.erased {
			if row, isKnown := current[id]; isKnown {
				row.IsErased = true
				current[id] = row
			}
		}

		if found.isCertain {
			current = nil
		}

		// These leave no hole that an operator could accept. A refill must not report them as lost either.
		return current, tx.Decisions.Accept(ctx, eventid.Listed(found.erasedAtStart))
	})
}

// erasures is what the stream says about some deleted rows.
type erasures struct {
	// erased are event IDs. erasedAtStart are those among them that precede the oldest message.
	erased        []string
	erasedAtStart []string

	// isCertain means that some row was deleted without its event being erased.
	isCertain bool
}

func (d Deletions) findErasures(ctx context.Context, reader Stream, rows deletedRows) (found erasures, isConclusive bool) {
	hasMessage := map[string]bool{}

	for _, id := range rows.unexplained() {
		err := reader.Scan(ctx, rows[id].Message.FirstSeq, rows[id].Message.LastSeq, func(m *stream.MessageInfo) error {
			hasMessage[id] = hasMessage[id] || eventid.Normalize(m.EventID) == id

			return nil
		})
		if err != nil {
			return erasures{}, false
		}
	}

	// This comes last, so that it explains a message that has expired in the meantime.
	c, err := CheckContinuity(ctx, d.ledger().Log, reader)
	if err != nil || c.Outcome != Intact {
		return erasures{}, false
	}

	for _, id := range rows.unexplained() {
		row := rows[id]

		switch {
		case hasMessage[id]:
			found.isCertain = found.isCertain || time.Since(row.FoundAt) > deletionWindow
		case !row.Message.wouldBeKept(c.Stream):
			found.isCertain = true
		default:
			found.erased = append(found.erased, id)

			if row.Message.LastSeq < c.Stream.FirstSequence {
				found.erasedAtStart = append(found.erasedAtStart, id)
			}
		}
	}

	return found, true
}

// wouldBeKept reports whether the stream would still have the message, had no one deleted it.
func (m deliveredMessage) wouldBeKept(status sink.StreamStatus) bool {
	isOfThisStream := m.LastSeq <= status.LastSequence && !status.CreatedAt.After(m.StoredAt)
	if !isOfThisStream || !status.RemovesOnlyOldest() {
		return false
	}

	// A limit would have removed the older messages first.
	if m.FirstSeq >= status.FirstSequence {
		return true
	}

	kept, isKnown := keptByLimits(status)

	return isKnown && m.FirstSeq >= kept.fromSequence && m.StoredAt.After(kept.after)
}
