package prune

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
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

	// recent is the part of Kept that only has to wait. With a retention of minutes, every run on
	// a busy outbox finds such rows, so they are no reason for a warning.
	recent int64
}

// Run deletes old rows that are proven delivered, in short transactions. A time partition is
// dropped as a whole once its range has ended. Each call needs a connection of its own.
//
// A receipt counts as proof once it is older than [receipt.SyncPeriod], or Retention if shorter.
func Run(ctx context.Context, conn *pgx.Conn, stream reconcile.Stream, outbox config.Outbox, opts Options) (Result, error) {
	if err := check.Recoverable(ctx, conn, outbox); err != nil {
		return Result{}, err
	}

	outbox, err := receipt.ResolveSource(ctx, conn, outbox)
	if err != nil {
		return Result{}, err
	}

	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return Result{}, err
	}

	if opts.Archive != nil && opts.Archive.Schema == "" {
		opts.Archive = &decode.TableName{Schema: outbox.Table.Schema, Name: opts.Archive.Name}
	}

	p := &pruner{
		Options:  opts,
		conn:     conn,
		outbox:   outbox,
		table:    table,
		progress: progress.Start(opts.Log),
	}
	defer p.progress.Stop()

	err = p.run(ctx, stream)

	return p.result, err
}

// pruner is the state of one Run. The rows to delete are in pg_temp.outbox_prunable.
type pruner struct {
	Options
	conn     *pgx.Conn
	outbox   config.Outbox
	table    outboxtable.Table
	progress *progress.Reporter

	result          Result
	oldRows         int64
	endedPartitions []string

	// archiveColumns is the column list that is copied to the archive.
	archiveColumns string
}

func (p *pruner) run(ctx context.Context, stream reconcile.Stream) error {
	prover, err := reconcile.NewProver(ctx, p.conn, p.outbox, p.progress)
	if err != nil {
		return err
	}

	if err := p.selectOldRows(ctx); err != nil {
		return err
	}

	unproven, recent, err := prover.ExcludeUnproven(ctx, stream, "pg_temp.outbox_prunable", min(receipt.SyncPeriod, p.Retention))
	if err != nil {
		return err
	}
	p.result = Result{Kept: unproven + recent, recent: recent}

	if p.DryRun {
		p.result.Deleted = p.oldRows - p.result.Kept
		return nil
	}

	if err := p.deleteRows(ctx); err != nil {
		return err
	}

	return prover.DeleteObsoleteReceipts(ctx, p.Retention)
}

// timePartitionsSQL returns the partitions by column $2 whose range ends before $3, and the others.
const timePartitionsSQL = `
	WITH partition AS MATERIALIZED (
		SELECT relid::text AS name,
		       substring(pg_get_expr(relpartbound, relid) FROM ' TO \(''(.*)''\)$')::timestamptz AS ends_at
		FROM pg_partition_tree($1::text::regclass)
		JOIN pg_class c ON c.oid = relid
		WHERE isleaf AND pg_get_partkeydef(parentrelid) = format('RANGE (%I)', $2::text)
	)
	SELECT ARRAY(SELECT name FROM partition WHERE ends_at <= $3::timestamptz),
	       ARRAY(SELECT name FROM partition WHERE ends_at > $3::timestamptz)`

// selectOldRowsSQL identifies each row by its physical location and version.
const selectOldRowsSQL = `
	CREATE TABLE pg_temp.outbox_prunable AS
	SELECT row_number() OVER () AS n, tableoid AS relation, ctid AS location, xmin AS version, {event_id} AS event_id
	FROM {outbox} o
	WHERE o.{occurred_at} < $2 AND {row_filter} AND tableoid <> ALL ($1::text[]::regclass[])`

func (p *pruner) selectOldRows(ctx context.Context) error {
	p.progress.Begin("reading the table", 0)

	rowFilter, err := outboxtable.ReadRowFilter(ctx, p.conn, p.outbox)
	if err != nil {
		return err
	}

	occurredAt, err := p.table.Column(decode.FieldOccurredAt)
	if err != nil {
		return err
	}

	var openPartitions []string
	cutoff := time.Now().Add(-p.Retention)

	err = p.conn.QueryRow(ctx, timePartitionsSQL, p.outbox.Table.Sanitize(), occurredAt.Name, cutoff).
		Scan(&p.endedPartitions, &openPartitions)
	if err != nil {
		return fmt.Errorf("list partitions: %w", err)
	}

	statement := p.table.SQL(selectOldRowsSQL, "{occurred_at}", occurredAt.Identifier, "{row_filter}", rowFilter)

	result, err := p.conn.Exec(ctx, statement, openPartitions, outboxtable.TimeBound(cutoff))
	if err != nil {
		return fmt.Errorf("read %s: %w", p.outbox.Table, err)
	}
	p.oldRows = result.RowsAffected()

	return nil
}
