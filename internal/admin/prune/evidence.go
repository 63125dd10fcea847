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

// evidence is what a run has learned from the ledger about the delivery of rows.
//
// The ledger has no index on event IDs, so a run copies what it reads of it to two temporary tables that do:
//   - pg_temp.outbox_claim has what each receipt that was read says about each of its events;
//   - pg_temp.outbox_needed has the events whose rows must stay whatever their receipts say, such as owed ones.
type evidence struct {
	conn   *pg.Conn
	outbox definition.Outbox
	ledger ledger.Ledger
	stream ledger.Stream

	// cursors is nil until the evidence is opened.
	cursors *ledger.Cursors

	// missing has the events that holes had made missing when the evidence was opened.
	missing ledger.IDs

	// neededEvents is the size of pg_temp.outbox_needed, and evaluatedSince the number of rows evaluated since it was filled.
	neededEvents, evaluatedSince int64
}

const createEvidenceSQL = `
	CREATE TABLE pg_temp.outbox_claim (event_id text COLLATE "C", receipt_id bigint, verdict smallint);
	CREATE INDEX ON pg_temp.outbox_claim (event_id);

	CREATE TABLE pg_temp.outbox_needed (event_id text COLLATE "C");
	CREATE INDEX ON pg_temp.outbox_needed (event_id)`

// open prepares the evidence for reading its ledger.
func (e *evidence) open(ctx context.Context, opts Options) error {
	// The leader writes receipts with a short delay, so a prune with a tiny retention would leave the rows that
	// were delivered just before it. Waiting only lets them go now instead of next time.
	if opts.Retention < time.Minute {
		if err := reconcile.WaitForReceipts(ctx, e.conn, e.outbox); err != nil {
			return err
		}
	}

	if _, err := e.conn.Exec(ctx, createEvidenceSQL); err != nil {
		return fmt.Errorf("create temporary tables: %w", err)
	}

	if err := e.examineHoles(ctx, opts.DryRun); err != nil {
		return err
	}

	cursors, err := e.ledger.Pruning.Cursors(ctx, opts.Retention)
	e.cursors = &cursors

	return err
}

// examineHoles finds the missing events. It also closes the harmless holes, because the receipts that show them to be
// harmless are deleted along with their rows.
func (e *evidence) examineHoles(ctx context.Context, dryRun bool) error {
	continuity, err := ledger.CheckContinuity(ctx, e.ledger.Log, e.stream)
	if err != nil {
		return err
	}

	report, err := e.ledger.Holes.Examine(ctx, e.stream, continuity, outboxtable.Finder(e.conn, e.outbox))

	e.missing = report.Damage.MissingInHoles()
	if err != nil || dryRun {
		return err
	}

	return e.ledger.Holes.Close(ctx, continuity, report.Harmless)
}

// prove checks what the receipts of a page say about some of their events, and remembers it.
func (e *evidence) prove(ctx context.Context, page ledger.Page, isWanted map[string]bool) error {
	claims, err := e.ledger.Pruning.Prove(ctx, e.stream, page, isWanted)
	if err != nil {
		return err
	}

	return e.addClaims(ctx, claims)
}

const addClaimsSQL = `INSERT INTO pg_temp.outbox_claim SELECT unnest($1::text[]), unnest($2::bigint[]), unnest($3::smallint[])`

func (e *evidence) addClaims(ctx context.Context, claims []ledger.Claim) error {
	eventIDs := make([]string, len(claims))
	receiptIDs := make([]int64, len(claims))
	verdicts := make([]int16, len(claims))

	for i, claim := range claims {
		eventIDs[i] = claim.EventID
		receiptIDs[i] = claim.ReceiptID
		verdicts[i] = int16(claim.Proof)
	}

	return pg.Exec(ctx, e.conn, "list receipts", addClaimsSQL, binaryMode, eventIDs, receiptIDs, verdicts)
}

// refresh catches up with what has happened in the ledger, before a number of rows is evaluated for deletion.
func (e *evidence) refresh(ctx context.Context, rows int) error {
	// Millions of events can be owed. Copying them for each page would take quadratic time, so the copy is
	// renewed once as many rows have been evaluated as it holds.
	e.evaluatedSince += int64(rows)

	if e.evaluatedSince >= e.neededEvents {
		if err := e.copyNeeded(ctx); err != nil {
			return err
		}
	}

	// This comes second. If an event has just been replayed, it is no longer needed, but has a new receipt that
	// must be marked when its row is deleted.
	for _, cursor := range []*ledger.Cursor{e.cursors.Copies, e.cursors.Recent} {
		if err := e.copyClaims(ctx, cursor); err != nil {
			return err
		}
	}

	return nil
}

const (
	clearNeededSQL = `TRUNCATE pg_temp.outbox_needed`
	copyNeededSQL  = `INSERT INTO pg_temp.outbox_needed (event_id) `
)

func (e *evidence) copyNeeded(ctx context.Context) error {
	if e.neededEvents > 0 {
		if _, err := e.conn.Exec(ctx, clearNeededSQL); err != nil {
			return fmt.Errorf("list needed events: %w", err)
		}
	}

	result, err := e.conn.Exec(ctx, copyNeededSQL+string(ledger.Union(e.ledger.Events.Needed(), e.missing)))
	if err != nil {
		return fmt.Errorf("list needed events: %w", err)
	}

	e.neededEvents = result.RowsAffected()
	e.evaluatedSince = 0

	return nil
}

func (e *evidence) copyClaims(ctx context.Context, cursor *ledger.Cursor) error {
	for {
		page, err := cursor.Next(ctx)
		if err != nil || page.IsEmpty() {
			return err
		}

		if err := e.addClaims(ctx, page.Claims()); err != nil {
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

// evaluate sets the action of rows according to the receipts that have been read so far.
func (e *evidence) evaluate(ctx context.Context, rows []*row) error {
	if len(rows) == 0 {
		return nil
	}

	var (
		verdict    int16
		receiptIDs []int64
		isNeeded   bool
		next       int
	)

	result, _ := e.conn.Query(ctx, evidenceSQL, binaryMode, eventIDsOf(rows)) // ForEachRow returns the error.
	_, err := pgx.ForEachRow(result, []any{&verdict, &receiptIDs, &isNeeded}, func() error {
		row := rows[next]
		next++

		row.verdict = ledger.Proof(verdict)
		row.isNeeded = isNeeded
		row.action = actionFor(row)
		row.receipts = slices.Clone(receiptIDs)

		return nil
	})
	if err != nil {
		return fmt.Errorf("look up receipts: %w", err)
	}

	return nil
}
