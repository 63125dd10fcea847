package prune

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// route is the pruned outbox, from its table to its stream, with the evidence of what it has delivered.
//
// The ledger has no index on event IDs, so a route copies what it reads of it to two temporary tables that do:
//   - pg_temp.outbox_claim has what each receipt that was read says about each of its events;
//   - pg_temp.outbox_needed has the events whose rows must stay whatever their receipts say, such as owed ones.
type route struct {
	conn   *pg.Conn
	outbox definition.Outbox
	table  outboxtable.Table
	ledger ledger.Ledger
	stream reconcile.Stream

	// cursors is nil until the route is opened.
	cursors *ledger.Cursors

	// missing has the events that holes had made missing when the route was opened.
	missing ledger.IDs

	// neededEvents is the size of pg_temp.outbox_needed, and evaluatedSince the number of rows evaluated since it was filled.
	neededEvents, evaluatedSince int64

	// lastPrunedID is the newest receipt that this run has marked.
	lastPrunedID int64
}

const createEvidenceSQL = `
	CREATE TABLE pg_temp.outbox_claim (event_id text COLLATE "C", receipt_id bigint, verdict smallint);
	CREATE INDEX ON pg_temp.outbox_claim (event_id);

	CREATE TABLE pg_temp.outbox_needed (event_id text COLLATE "C");
	CREATE INDEX ON pg_temp.outbox_needed (event_id)`

// open prepares the route for reading its ledger.
func (r *route) open(ctx context.Context, opts Options) error {
	// The leader writes receipts with a short delay, so a prune with a tiny retention would leave the rows that
	// were delivered just before it. Waiting only lets them go now instead of next time.
	if opts.Retention < time.Minute {
		if err := reconcile.WaitForReceipts(ctx, r.conn, r.outbox); err != nil {
			return err
		}
	}

	if _, err := r.conn.Exec(ctx, createEvidenceSQL); err != nil {
		return fmt.Errorf("create temporary tables: %w", err)
	}

	if err := r.examineHoles(ctx, opts.DryRun); err != nil {
		return err
	}

	cursors, err := r.ledger.Pruning.Cursors(ctx, opts.Retention)
	r.cursors = &cursors

	return err
}

// examineHoles finds the missing events. It also closes the harmless holes, because the receipts that show them to be
// harmless are deleted along with their rows.
func (r *route) examineHoles(ctx context.Context, dryRun bool) error {
	continuity, err := ledger.CheckContinuity(ctx, r.ledger.Log, r.stream)
	if err != nil {
		return err
	}

	report, err := r.ledger.Holes.Examine(ctx, r.stream, continuity, outboxtable.Finder(r.conn, r.outbox))

	r.missing = report.Damage.MissingInHoles()
	if err != nil || dryRun {
		return err
	}

	return r.ledger.Holes.Close(ctx, continuity, report.Harmless)
}

// prove checks what the receipts of a page say about some of their events, and remembers it.
func (r *route) prove(ctx context.Context, page ledger.Page, isWanted map[string]bool) error {
	claims, err := r.ledger.Pruning.Prove(ctx, r.stream, page, isWanted)
	if err != nil {
		return err
	}

	return r.addClaims(ctx, claims)
}

const addClaimsSQL = `INSERT INTO pg_temp.outbox_claim SELECT unnest($1::text[]), unnest($2::bigint[]), unnest($3::smallint[])`

func (r *route) addClaims(ctx context.Context, claims []ledger.Claim) error {
	eventIDs := make([]string, len(claims))
	receiptIDs := make([]int64, len(claims))
	verdicts := make([]int16, len(claims))

	for i, claim := range claims {
		eventIDs[i] = claim.EventID
		receiptIDs[i] = claim.ReceiptID
		verdicts[i] = int16(claim.Verdict)
	}

	if _, err := r.conn.Exec(ctx, addClaimsSQL, binaryMode, eventIDs, receiptIDs, verdicts); err != nil {
		return fmt.Errorf("list receipts: %w", err)
	}

	return nil
}

// refresh catches up with what has happened in the ledger, before a number of rows is evaluated for deletion.
func (r *route) refresh(ctx context.Context, rows int) error {
	// Millions of events can be owed. Copying them for each page would take quadratic time, so the copy is
	// renewed once as many rows have been evaluated as it holds.
	r.evaluatedSince += int64(rows)

	if r.evaluatedSince >= r.neededEvents {
		if err := r.copyNeeded(ctx); err != nil {
			return err
		}
	}

	// This comes second. If an event has just been replayed, it is no longer needed, but has a new receipt that
	// must be marked when its row is deleted.
	for _, cursor := range []*ledger.Cursor{r.cursors.Copies, r.cursors.Recent} {
		if err := r.copyClaims(ctx, cursor); err != nil {
			return err
		}
	}

	return nil
}

const (
	clearNeededSQL = `TRUNCATE pg_temp.outbox_needed`
	copyNeededSQL  = `INSERT INTO pg_temp.outbox_needed (event_id) `
)

func (r *route) copyNeeded(ctx context.Context) error {
	if r.neededEvents > 0 {
		if _, err := r.conn.Exec(ctx, clearNeededSQL); err != nil {
			return fmt.Errorf("list needed events: %w", err)
		}
	}

	result, err := r.conn.Exec(ctx, copyNeededSQL+string(ledger.Union(r.ledger.Events.Needed(), r.missing)))
	if err != nil {
		return fmt.Errorf("list needed events: %w", err)
	}

	r.neededEvents = result.RowsAffected()
	r.evaluatedSince = 0

	return nil
}

func (r *route) copyClaims(ctx context.Context, cursor *ledger.Cursor) error {
	for {
		page, err := cursor.Next(ctx)
		if err != nil || page.IsEmpty() {
			return err
		}

		if err := r.addClaims(ctx, page.Claims()); err != nil {
			return err
		}
	}
}

// evidenceSQL returns one row for each event ID, in order: the best verdict (0, Unnamed, if there is
// none), the receipts that name the event, and whether it is needed.
const evidenceSQL = `
	SELECT coalesce(claim.verdict, 0::smallint), claim.receipt_ids,
	       (SELECT true FROM pg_temp.outbox_needed n WHERE n.event_id = wanted.id LIMIT 1) IS NOT NULL
	FROM unnest($1::text[]) WITH ORDINALITY wanted (id, n),
	     LATERAL (SELECT max(verdict) AS verdict, array_agg(receipt_id) AS receipt_ids
	              FROM pg_temp.outbox_claim c
	              WHERE c.event_id = wanted.id) claim
	ORDER BY wanted.n`

// evaluate sets the fate of rows according to the receipts that the route has read so far.
func (r *route) evaluate(ctx context.Context, rows []*row) error {
	if len(rows) == 0 {
		return nil
	}

	var (
		verdict    int16
		receiptIDs []int64
		isNeeded   bool
		next       int
	)

	result, _ := r.conn.Query(ctx, evidenceSQL, binaryMode, eventIDsOf(rows)) // ForEachRow returns the error.
	_, err := pgx.ForEachRow(result, []any{&verdict, &receiptIDs, &isNeeded}, func() error {
		row := rows[next]
		next++

		row.verdict = ledger.Verdict(verdict)
		row.isNeeded = isNeeded
		row.fate = fateOf(row)
		row.receipts = slices.Clone(receiptIDs)

		return nil
	})
	if err != nil {
		return fmt.Errorf("look up receipts: %w", err)
	}

	return nil
}
