package request

import (
	"context"
	"fmt"
	"log/slog"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// ReplayOptions configure [Replay].
type ReplayOptions struct {
	Selection outboxtable.Selection

	// DryRun only counts the rows.
	DryRun bool

	// Confirm, if not nil, is called before any row is queued. An error aborts the replay.
	Confirm func(selected int64) error

	// Log, if not nil, receives warnings.
	Log *slog.Logger
}

// ReplayResult is the result of [Replay], in rows.
type ReplayResult struct {
	Queued   int64 `json:"queued"`
	Selected int64 `json:"selected"`

	// These count the selected rows that were left out: because an operator has discarded them, or because they or
	// their aggregates have an open dead letter.
	Discarded int64 `json:"left_out_discarded"`
	Blocked   int64 `json:"left_out_blocked"`
}

// Publishable returns the number of selected rows that are not left out.
func (r ReplayResult) Publishable() int64 {
	return r.Selected - r.Discarded - r.Blocked
}

const (
	// namedRowsSQL and rangeRowsSQL say of each selected row whether it is left out. Unlike IN, a join spills to disk if
	// there are many discards or dead letters.
	namedRowsSQL = `
		FROM {outbox} o, LATERAL (VALUES ('found')) AS replayed (replayed_kind)
		WHERE {row_filter} AND {event_id} <> '' AND {selection}`

	rangeRowsSQL = `
		FROM {outbox} o
		LEFT JOIN (SELECT DISTINCT event_id FROM ({discarded}) d) AS discard (discarded_id)
		  ON discarded_id = {event_id} COLLATE "default"
		LEFT JOIN (SELECT DISTINCT event_id FROM ({dead_letters}) d) AS dead_letter (dead_letter_id)
		  ON dead_letter_id = {event_id} COLLATE "default"
		LEFT JOIN ({blocked}) AS blocked (blocked_type, blocked_id)
		  ON blocked_type = {aggregate_type} COLLATE "default" AND blocked_id = {aggregate_id} COLLATE "default",
		LATERAL (VALUES (CASE WHEN discarded_id IS NOT NULL THEN 'discarded'
		                      WHEN dead_letter_id IS NOT NULL OR blocked_id IS NOT NULL THEN 'blocked'
		                      ELSE 'found' END)) AS replayed (replayed_kind)
		WHERE {row_filter} AND {event_id} <> '' AND {selection}`

	countSelectedSQL = `
		SELECT count(*), count(*) FILTER (WHERE replayed_kind = 'discarded'), count(*) FILTER (WHERE replayed_kind = 'blocked')`

	// There can be millions of rows, so they are listed in a temporary table.
	createListSQL = `
		DROP TABLE IF EXISTS pg_temp.outbox_replayed;
		CREATE TEMPORARY TABLE outbox_replayed (n bigint NOT NULL, replayed_kind text NOT NULL, event_id text NOT NULL)`

	listSelectedSQL = `
		INSERT INTO pg_temp.outbox_replayed
		SELECT row_number() OVER (ORDER BY {order}), replayed_kind, {event_id}`

	countListedSQL = countSelectedSQL + ` FROM pg_temp.outbox_replayed`

	listedIDs eventid.Query = `SELECT event_id FROM pg_temp.outbox_replayed WHERE replayed_kind = 'found' ORDER BY n`
)

// Replay has the leader publish the selected rows, oldest first, whether or not they have been delivered.
// It fails and changes nothing if there are fewer rows than event IDs.
//
// A replay of a range or an aggregate leaves out the discarded events. It also leaves out the dead letters and their
// aggregates, whose copies would only be held. A replay by ID leaves out nothing, and ends a discard.
func Replay(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, opts ReplayOptions) (ReplayResult, error) {
	if err := rules.Deliverable(ctx, conn, outbox); err != nil {
		return ReplayResult{}, err
	}

	rows, err := selectRows(ctx, conn, outbox, opts.Selection)
	if err != nil {
		return ReplayResult{}, err
	}

	result, err := rows.count(ctx, countSelectedSQL+rows.fromSQL, rows.args)
	if err != nil || opts.DryRun {
		return result, err
	}

	if opts.Confirm != nil {
		if err := opts.Confirm(result.Publishable()); err != nil {
			return result, err
		}
	}

	// Producers may have added rows since the count, and prune may have deleted some.
	if result, err = rows.list(ctx); err != nil {
		return result, err
	}

	_, err = commitRequest(ctx, conn, opts.Log, func(tx pgx.Tx) (err error) {
		result.Queued, err = rows.enqueue(ctx, tx)

		return err
	})

	return result, err
}

// selectedRows are the rows of one [Replay].
type selectedRows struct {
	conn   *pg.Conn
	outbox definition.Outbox
	table  outboxtable.Table

	// eventIDs is empty unless the rows are selected by ID.
	eventIDs []string

	// fromSQL is namedRowsSQL or rangeRowsSQL with its placeholders filled, and args are its arguments.
	fromSQL string
	args    []any
}

func selectRows(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, selection outboxtable.Selection) (selectedRows, error) {
	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return selectedRows{}, err
	}

	if selection, err = table.Resolve(ctx, conn, selection); err != nil {
		return selectedRows{}, err
	}

	condition, args, err := selection.Condition(table)
	if err != nil {
		return selectedRows{}, err
	}

	fromSQL := rangeRowsSQL
	if len(selection.EventIDs) > 0 {
		fromSQL = namedRowsSQL
	}

	receipts := ledger.New(conn, outbox)
	fromSQL = table.SQL(fromSQL,
		"{selection}", condition,
		"{discarded}", string(receipts.Discards.EventIDs()),
		"{dead_letters}", string(receipts.Events.DeadLetters()),
		"{blocked}", deadletter.BlockedAggregatesSQL(outbox),
		"{aggregate_type}", table.Text(decode.FieldAggregateType),
		"{aggregate_id}", table.Text(decode.FieldAggregateID))

	return selectedRows{conn: conn, outbox: outbox, table: table, eventIDs: selection.EventIDs, fromSQL: fromSQL, args: args}, nil
}

// count runs a statement that begins with countSelectedSQL. It fails if an event ID has no row.
func (r selectedRows) count(ctx context.Context, statement string, args []any) (result ReplayResult, err error) {
	if _, err := outboxtable.Join(ctx, r.conn, statement, args, &result.Selected, &result.Discarded, &result.Blocked); err != nil {
		return result, fmt.Errorf("count rows of %s: %w", r.outbox.Table, err)
	}

	return result, checkRowsExist(r.outbox, r.eventIDs, result.Selected)
}

// list fills the temporary table, and counts its rows.
func (r selectedRows) list(ctx context.Context) (ReplayResult, error) {
	if err := pg.Exec(ctx, r.conn, "create temporary table", createListSQL); err != nil {
		return ReplayResult{}, err
	}

	if _, err := outboxtable.Join(ctx, r.conn, r.table.SQL(listSelectedSQL)+r.fromSQL, r.args); err != nil {
		return ReplayResult{}, fmt.Errorf("list rows of %s: %w", r.outbox.Table, err)
	}

	return r.count(ctx, countListedSQL, nil)
}

// enqueue requests the listed rows that are not left out, and returns their number.
func (r selectedRows) enqueue(ctx context.Context, tx pgx.Tx) (int64, error) {
	receipts := ledger.New(tx, r.outbox)

	if len(r.eventIDs) > 0 {
		if err := receipts.Discards.End(ctx, listedIDs); err != nil {
			return 0, err
		}
	}

	head, err := receipts.Log.Head(ctx)
	if err != nil {
		return 0, err
	}

	// The replayed events follow every event that has been committed so far.
	request := republish.Request{Reason: republish.ReasonReplay, AfterID: head.ID}
	if err := tx.QueryRow(ctx, "SELECT "+statedb.InsertLSNSQL+"::text").Scan(&request.NotBefore); err != nil {
		return 0, fmt.Errorf("read the end of the WAL: %w", err)
	}

	return receipts.Queue.Enqueue(ctx, request, listedIDs)
}

// checkRowsExist fails if there are fewer rows than distinct event IDs.
func checkRowsExist(outbox definition.Outbox, eventIDs []string, rows int64) error {
	distinct := slices.Compact(slices.Sorted(slices.Values(eventIDs)))
	if rows >= int64(len(distinct)) {
		return nil
	}

	message := fmt.Sprintf("table %s has rows for %d of %d event IDs", outbox.Table, rows, len(distinct))
	hint := "correct or omit that --event-id; an event cannot be replayed once its row is deleted"

	return fault.NewOperator(fault.CodeEventUnknown, message, hint, nil)
}
