package prune

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5/pgtype"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// KeptReason explains [Result.Kept] to an operator.
const KeptReason = "they are not proven delivered, or were delivered too recently"

// Options configure [Run].
type Options struct {
	// Retention is the age, by the occurred_at column, above which delivered rows are deleted.
	Retention time.Duration

	// Archive, if not nil, receives a copy of each row. It is created if it does not exist. Its
	// schema defaults to that of the outbox table.
	Archive *decode.TableName

	// DryRun only counts the rows.
	DryRun bool

	// Log, if not nil, receives progress reports.
	Log *slog.Logger
}

// Result is the result of [Run], in rows.
type Result struct {
	Deleted  int64 `json:"deleted"`
	Archived int64 `json:"archived"`

	// Kept counts rows that are old enough, but are not proven delivered or were delivered recently.
	Kept int64 `json:"kept"`

	// Hint is the command that explains why rows were kept.
	Hint string `json:"-"`

	// recent is the part of Kept that only has to wait. With a retention of minutes, every run on
	// a busy outbox finds such rows, so they are no reason for a warning.
	recent int64
}

// Streams returns the reader of a stream, given its name.
type Streams func(name string) reconcile.Stream

// Run deletes the outbox's old rows that every outbox which would publish them has delivered or skipped.
// It uses short transactions. A time partition is
// dropped as a whole once its range has ended. Each call needs a connection of its own.
//
// If an indexed column grows with time, Run reads the table from its oldest end, and stops after 10,000
// rows of which none is old enough. Otherwise it reads the whole table, in bounded steps.
//
// A receipt counts as proof once it is older than [receipt.SyncPeriod], or Retention if shorter.
func Run(ctx context.Context, conn *pg.Conn, streams Streams, outbox config.Outbox, opts Options) (Result, error) {
	if err := preflight.Recoverable(ctx, conn, outbox); err != nil {
		return Result{}, err
	}

	if opts.Archive != nil && opts.Archive.Schema == "" {
		opts.Archive = &decode.TableName{Schema: outbox.Table.Schema, Name: opts.Archive.Name}
	}

	p := &pruner{Options: opts, conn: conn, streams: streams, progress: progress.Start(opts.Log)}
	defer p.progress.Stop()

	var err error
	if p.route, err = p.newRoute(ctx, outbox); err != nil {
		return Result{}, err
	}

	err = p.run(ctx)

	return p.result, err
}

// proofSize is the number of rows that are proven together.
const proofSize = 100_000

// pruner is the state of one Run. The event IDs to delete are in pg_temp.outbox_prunable.
type pruner struct {
	Options
	route

	conn     *pg.Conn
	streams  Streams
	progress *progress.Reporter

	// Rows are old if their column occurredAt is before cutoff.
	occurredAt outboxtable.Column
	cutoff     pgtype.Text

	result          Result
	oldRows         int64
	safeRows        int64
	endedPartitions []string

	// archiveColumns is the column list that is copied to the archive.
	archiveColumns string
}

// If a failover loses a deletion, the next run repeats it.
const settingsSQL = `SET synchronous_commit = local`

func (p *pruner) run(ctx context.Context) (err error) {
	if _, err := p.conn.Exec(ctx, settingsSQL); err != nil {
		return fmt.Errorf("configure session: %w", err)
	}

	if p.occurredAt, err = p.table.Column(decode.FieldOccurredAt); err != nil {
		return err
	}

	if err := outboxtable.CheckTimeUnit(ctx, p.conn, p.outbox, p.occurredAt.Name, p.occurredAt.BaseType); err != nil {
		return err
	}

	p.cutoff = p.table.TimeBound(p.occurredAt, time.Now().Add(-p.Retention))

	if err := p.proveOldRows(ctx); err != nil {
		return err
	}

	p.result.Kept = p.oldRows - p.safeRows
	p.result.Hint = cmp.Or(p.result.Hint, p.outbox.Command("verify"))
	if p.DryRun {
		p.result.Deleted = p.safeRows

		return nil
	}

	if err := p.deleteRows(ctx); err != nil {
		return p.explainDeleteError(err)
	}

	return p.deleteObsoleteReceipts(ctx)
}

// deleteObsoleteReceipts leaves them alone while the stream has lost messages, which they have yet to name.
func (p *pruner) deleteObsoleteReceipts(ctx context.Context) error {
	p.progress.Begin("deleting obsolete receipts", 0)

	comparison, err := receipt.Compare(ctx, p.ledger, p.stream)
	if err != nil || comparison.Outcome != receipt.Intact {
		return err
	}

	findRows := func(ctx context.Context, ids []string) (map[string]bool, error) {
		return p.table.Existing(ctx, p.conn, ids)
	}
	_, err = p.ledger.DeleteObsolete(ctx, findRows, 0, p.Retention)

	return err
}

// timePartitionsSQL returns the partitions by column $2 whose range ends before $3, and the others.
const timePartitionsSQL = `
	WITH partition AS MATERIALIZED (
		SELECT relid::text AS name,
		       nullif(substring(pg_get_expr(relpartbound, relid) FROM ' TO \(''?([^'']*)''?\)$'), 'MAXVALUE')::{type} AS ends_at
		FROM pg_partition_tree($1::text::regclass)
		JOIN pg_class c ON c.oid = relid
		WHERE isleaf AND pg_get_partkeydef(parentrelid) = format('RANGE (%I)', $2::text)
	)
	SELECT ARRAY(SELECT name FROM partition WHERE ends_at <= $3::text::{type}),
	       ARRAY(SELECT name FROM partition WHERE ends_at > $3::text::{type})`

// isOldSQL spares the partitions whose range has not ended, $4, so that they can be dropped as a whole.
const isOldSQL = `(o.{occurred_at} < $3 AND o.tableoid <> ALL ($4::text[]::regclass[]))`

func (p *pruner) proveOldRows(ctx context.Context) error {
	p.progress.Begin("reading the table", 0)

	var openPartitions []string

	query := p.table.SQL(timePartitionsSQL, "{type}", p.occurredAt.BaseType)

	err := p.conn.QueryRow(ctx, query, p.outbox.Table.Sanitize(), p.occurredAt.Name, p.cutoff).
		Scan(&p.endedPartitions, &openPartitions)
	if err != nil {
		return fmt.Errorf("list partitions: %w", err)
	}

	rows, isOldestFirst := p.chooseRange()
	isOld := p.table.SQL(isOldSQL, "{occurred_at}", p.occurredAt.Identifier)

	var eventIDs []string

	for page, err := range p.table.Walk(ctx, p.conn, rows, isOld, p.cutoff, openPartitions) {
		if err != nil {
			return err
		}
		if isOldestFirst && page.Matches == 0 {
			break
		}

		if eventIDs = append(eventIDs, page.EventIDs...); len(eventIDs) < proofSize {
			continue
		}

		if err := p.prove(ctx, eventIDs); err != nil {
			return err
		}

		eventIDs = nil
	}

	return p.prove(ctx, eventIDs)
}

// chooseRange returns the cheapest way to reach the old rows.
func (p *pruner) chooseRange() (rows outboxtable.Range, isOldestFirst bool) {
	if p.table.HasIndexedKey(p.occurredAt) {
		return outboxtable.Range{Column: p.occurredAt.Identifier, Before: p.cutoff}, true
	}

	if key := p.table.AuditKey(); key != nil {
		return outboxtable.Range{Column: key.Identifier}, true
	}

	return p.table.WholeTable(), false
}

const (
	createPrunableSQL = `CREATE TEMPORARY TABLE IF NOT EXISTS outbox_prunable (n bigint PRIMARY KEY, event_id text)`

	addPrunableSQL = `
		INSERT INTO pg_temp.outbox_prunable
		SELECT $1::bigint + n, event_id FROM unnest($2::text[]) WITH ORDINALITY safe (event_id, n)`
)

func (p *pruner) listPrunable(ctx context.Context, eventIDs []string) error {
	if err := p.createPrunable(ctx); err != nil {
		return err
	}

	if _, err := p.conn.Exec(ctx, addPrunableSQL, p.safeRows, eventIDs); err != nil {
		return fmt.Errorf("list rows to delete: %w", err)
	}

	return nil
}

func (p *pruner) createPrunable(ctx context.Context) error {
	if _, err := p.conn.Exec(ctx, createPrunableSQL); err != nil {
		return fmt.Errorf("create temporary table: %w", err)
	}

	return nil
}
