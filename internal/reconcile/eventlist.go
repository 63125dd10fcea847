package reconcile

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// eventList is a temporary table of events that have been read from the slot or the stream, so that
// PostgreSQL can join them. The zero value is empty, and has no table.
type eventList struct {
	table string
	count int64
}

// copyBatchSize is the number of rows that are held in memory on their way into a temporary table.
const copyBatchSize = 10_000

const createEventListSQL = `
	DROP TABLE IF EXISTS pg_temp.%[1]s;
	CREATE TEMPORARY TABLE %[1]s (n bigint, event_id text, commit_lsn bigint)`

// listEvents replaces a temporary table with the events that read visits. After an error the list is empty.
func listEvents(ctx context.Context, conn *pg.Conn, table string, read func(slot.Visitor) error) (eventList, error) {
	if err := exec(ctx, conn, "create temporary table", fmt.Sprintf(createEventListSQL, table)); err != nil {
		return eventList{}, err
	}

	var (
		rows     [][]any
		count    int64
		writeErr error
	)

	// A visitor cannot fail, so the events after a failed write are discarded.
	flush := func() {
		if writeErr == nil {
			columns := []string{"n", "event_id", "commit_lsn"}
			_, writeErr = conn.CopyFrom(ctx, pgx.Identifier{"pg_temp", table}, columns, pgx.CopyFromRows(rows))
		}

		rows = rows[:0]
	}

	err := read(func(eventID string, commitLSN pglogrepl.LSN) {
		count++
		rows = append(rows, []any{count, ledger.NormalizeID(eventID), int64(commitLSN)})

		if len(rows) == copyBatchSize {
			flush()
		}
	})
	if err != nil {
		return eventList{}, err
	}

	flush()

	if writeErr != nil {
		return eventList{}, fmt.Errorf("list events: %w", writeErr)
	}

	return eventList{table: table, count: count}, nil
}

func (l eventList) ids() ledger.IDs {
	if l.count == 0 {
		return ledger.None
	}

	return ledger.IDs("SELECT event_id FROM pg_temp." + l.table)
}
