package reconcile

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// eventList is a temporary table of events that have been read from the slot or the stream, so that
// PostgreSQL can join them. The zero value is empty, and has no table.
type eventList struct {
	table string
	count int64
}

const createEventListSQL = `
	DROP TABLE IF EXISTS pg_temp.%[1]s;
	CREATE TEMPORARY TABLE %[1]s (n bigint, event_id text, commit_lsn bigint)`

// listEvents replaces a temporary table with the events that read visits. After an error the list is empty.
func listEvents(ctx context.Context, conn *pg.Conn, table string, read func(slot.Visitor) error) (eventList, error) {
	if err := pg.Exec(ctx, conn, "create temporary table", fmt.Sprintf(createEventListSQL, table)); err != nil {
		return eventList{}, err
	}

	events := copier{conn: conn, action: "list events", table: table, columns: []string{"n", "event_id", "commit_lsn"}}

	var (
		count    int64
		writeErr error
	)

	err := read(func(eventID string, commitLSN pglogrepl.LSN) {
		count++

		// A visitor cannot fail, so the events after a failed write are discarded.
		if writeErr == nil {
			writeErr = events.add(ctx, count, eventid.Normalize(eventID), int64(commitLSN))
		}
	})
	if err != nil {
		return eventList{}, err
	}

	if writeErr == nil {
		writeErr = events.flush(ctx)
	}
	if writeErr != nil {
		return eventList{}, writeErr
	}

	return eventList{table: table, count: count}, nil
}

func (l eventList) ids() eventid.Query {
	if l.count == 0 {
		return eventid.None
	}

	return eventid.Query("SELECT event_id FROM pg_temp." + l.table)
}

// copyBatchSize is the number of rows that a copier holds in memory.
const copyBatchSize = 10_000

// copier fills a temporary table in batches. Its errors are prefixed with the action.
type copier struct {
	conn    *pg.Conn
	action  string
	table   string
	columns []string
	rows    [][]any
}

func (c *copier) add(ctx context.Context, values ...any) error {
	c.rows = append(c.rows, values)
	if len(c.rows) < copyBatchSize {
		return nil
	}

	return c.flush(ctx)
}

func (c *copier) flush(ctx context.Context) error {
	if _, err := c.conn.CopyFrom(ctx, pgx.Identifier{"pg_temp", c.table}, c.columns, pgx.CopyFromRows(c.rows)); err != nil {
		return fmt.Errorf("%s: %w", c.action, err)
	}

	c.rows = c.rows[:0]

	return nil
}
