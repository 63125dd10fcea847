package prune

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// KeptReason explains [Result.Kept] to an operator.
const KeptReason = "they, or other rows of their partition, are not proven delivered or are still needed"

// Options configure [Run].
type Options struct {
	// Retention is how old both a row's receipt and its occurred_at, if it has one, must be. For a skipped row
	// with an occurred_at, the age of the receipt does not matter.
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

	// Kept counts the rows that are old enough and have a receipt, but are unproven or still needed. A partition
	// that stays because of a kept or needed row counts in full.
	Kept int64 `json:"kept"`

	// Hint says what to do about the kept rows.
	Hint string `json:"-"`
}

// Run deletes the outbox's old rows that it has delivered or skipped.
// It uses short transactions, so an interrupted run keeps its progress. A time partition is dropped whole
// once its range has ended. Each call needs a connection of its own.
func Run(ctx context.Context, conn *pg.Conn, stream ledger.Stream, outbox definition.Outbox, opts Options) (Result, error) {
	if err := rules.Recoverable(ctx, conn, outbox); err != nil {
		return Result{}, err
	}

	if opts.Archive != nil {
		archive, err := ResolveArchive(ctx, conn, outbox, *opts.Archive)
		if err != nil {
			return Result{}, err
		}

		opts.Archive = &archive
	}

	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return Result{}, err
	}

	p := &pruner{
		Options:    opts,
		conn:       conn,
		outbox:     outbox,
		table:      table,
		ledger:     ledger.New(conn, outbox),
		stream:     stream,
		evidence:   &evidence{conn: conn, outbox: outbox, ledger: ledger.New(conn, outbox), stream: stream},
		wholeTable: &part{bounds: "true"},
		progress:   progress.Start(opts.Log),
		result:     Result{Hint: outbox.Command("verify")},
	}
	defer p.progress.Stop()

	err = p.run(ctx)

	return p.result, err
}

// pruner is the state of one Run.
type pruner struct {
	Options

	conn   *pg.Conn
	outbox definition.Outbox
	table  outboxtable.Table
	ledger ledger.Ledger
	stream ledger.Stream

	evidence *evidence
	age      age
	progress *progress.Reporter
	result   Result

	// partitions has those that this run may prune, by OID. If the table has no time partitions, it is nil,
	// and all rows belong to wholeTable.
	partitions map[uint32]*part
	wholeTable *part

	// archiveColumns is the column list that is copied to the archive.
	archiveColumns string

	// lastPrunedID is the newest receipt that this run has marked.
	lastPrunedID int64
}

// prepareSessionSQL configures the connection of a run:
//   - The temporary tables have no statistics, so the planner would expect many rows from each
//     lookup. It must not scan a table or build a bitmap for that.
//   - outbox_kept has the events that [Result.Kept] counts.
const prepareSessionSQL = `
	SET enable_seqscan = off;
	SET enable_bitmapscan = off;
	CREATE TABLE pg_temp.outbox_kept (event_id text COLLATE "C" PRIMARY KEY)`

func (p *pruner) run(ctx context.Context) (err error) {
	if p.age, err = p.readAge(ctx); err != nil {
		return err
	}

	if err := p.prepareArchive(ctx); err != nil {
		return err
	}

	if _, err := p.conn.Exec(ctx, prepareSessionSQL); err != nil {
		return fmt.Errorf("configure session: %w", err)
	}

	if err := p.evidence.open(ctx, p.Options); err != nil {
		return err
	}

	if err := p.listPartitions(ctx); err != nil {
		return err
	}

	p.progress.Begin("deleting rows", 0)

	// An empty partition needs no receipt.
	if err := p.dropProven(ctx); err != nil {
		return err
	}

	if err := p.walk(ctx, p.evidence.cursors.Old); err != nil {
		return err
	}
	if err := p.walkYoungSkipped(ctx); err != nil {
		return err
	}

	p.result.Kept += p.heldRows()

	if p.DryRun {
		return nil
	}

	// After a rollback, the copy in a resolved dead letter stands in for a row that is gone.
	owed := p.ledger.Events.Owed(ledger.Continuity{})
	if err := deadletter.Prune(ctx, p.conn, p.outbox, p.Retention, string(owed)); err != nil {
		return err
	}

	return p.deleteObsoleteReceipts(ctx)
}

// walk prunes page after page, until the cursor ends or every listed row of the time partitions is dealt with.
func (p *pruner) walk(ctx context.Context, cursor *ledger.Cursor) error {
	for !p.isFinished() {
		page, err := cursor.Next(ctx)
		if err != nil || page.IsEmpty() {
			return err
		}

		if err := p.prunePage(ctx, page); err != nil {
			return err
		}
	}

	return nil
}

// walkYoungSkipped prunes adopted history: rows that a backfill has skipped just now, but whose own time may be
// old enough.
func (p *pruner) walkYoungSkipped(ctx context.Context) error {
	if p.isFinished() {
		return nil
	}

	page, err := p.evidence.cursors.YoungSkipped.Next(ctx)
	if err != nil || page.IsEmpty() {
		return err
	}

	// Those can be millions of rows of which none is old enough, so one query tries to spare the walk. It is
	// needed anyway if rows were kept: one of them may turn out to have been accepted, and then only has to wait.
	if p.result.Kept == 0 && !p.hasTimePartitions() {
		if found, err := p.hasOldRow(ctx); err != nil || !found {
			return err
		}
	}

	if err := p.prunePage(ctx, page); err != nil {
		return err
	}

	return p.walk(ctx, p.evidence.cursors.YoungSkipped)
}

// prunePage finds the due rows that a page of receipts names, checks that their messages exist, and prunes them.
func (p *pruner) prunePage(ctx context.Context, page ledger.Page) error {
	rows, err := p.findRows(ctx, page.EventIDs())
	if err != nil {
		return err
	}

	// A replayed event has two receipts. If the first has proven its row, that is still there in a dry run, or
	// in a partition that has yet to be dropped, and must not be counted again.
	if err := p.evidence.evaluate(ctx, rows); err != nil {
		return err
	}

	rows = filter(rows, func(r *row) bool { return !r.isProven() })
	if len(rows) == 0 {
		return nil
	}

	if err := p.evidence.prove(ctx, page, setOf(eventIDsOf(rows))); err != nil {
		return err
	}

	// While the messages were read, a replay may have asked for one of these rows.
	if err := p.evidence.refresh(ctx, len(rows)); err != nil {
		return err
	}
	if err := p.evidence.evaluate(ctx, rows); err != nil {
		return err
	}

	byPart := map[*part][]*row{}
	for _, r := range rows {
		byPart[r.part] = append(byPart[r.part], r)
	}

	for part, rows := range byPart {
		if err := p.prunePart(ctx, part, rows, page.IsFinal); err != nil {
			return err
		}
	}

	return p.dropProven(ctx)
}

// prunePart deletes the proven rows that no other outbox publishes, or counts them toward dropping their partition.
// See [part.tally] for isFinal.
func (p *pruner) prunePart(ctx context.Context, part *part, rows []*row, isFinal bool) error {
	isRemovable := func(r *row) bool { return r.action == remove }

	if err := p.keepShared(ctx, part, filter(rows, isRemovable)); err != nil {
		return err
	}

	if part.state == ended {
		part.tally(rows, isFinal)
		return nil
	}

	if err := p.countKept(ctx, rows); err != nil {
		return err
	}

	rows = filter(rows, isRemovable)
	if len(rows) == 0 {
		return nil
	}

	part.proven += int64(len(rows))

	return p.deleteRows(ctx, part, rows)
}
