package prune

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// These statements find rows by the ID that was proven, which unlike a row's location survives a rewrite of
// the table.
const (
	deleteSQL = `
		DELETE FROM {outbox} o
		WHERE o.{id_column} = ANY (ARRAY(SELECT unnest($1::text[])::{id_type})) AND {bounds} AND {is_due}`

	deleteRowsSQL = deleteSQL + `
		RETURNING {event_id}`

	archiveRowsSQL = `
		WITH deleted AS (` + deleteSQL + `
			RETURNING *
		), archived AS (
			INSERT INTO {archive} ({columns}) OVERRIDING SYSTEM VALUE
			SELECT {columns} FROM deleted
		)
		SELECT {event_id} FROM deleted o`
)

// deleteRows deletes proven rows of one part, and marks their receipts in the same transaction.
func (p *pruner) deleteRows(ctx context.Context, part *part, rows []*row) error {
	if p.DryRun {
		p.countDeleted(int64(len(rows)))
		return nil
	}

	pairs := []string{"{bounds}", part.bounds, "{is_due}", p.age.isDue}

	statement := p.table.SQL(deleteRowsSQL, pairs...)
	if p.Archive != nil {
		statement = p.archiveSQL(archiveRowsSQL, pairs...)
	}

	var deleted []string

	err := pgx.BeginFunc(ctx, p.conn, func(tx pgx.Tx) (err error) {
		result, _ := tx.Query(ctx, statement, eventIDsOf(rows)) // CollectRows returns the error.
		if deleted, err = pgx.CollectRows(result, pgx.RowTo[string]); err != nil {
			return err
		}

		isDeleted := setOf(deleted)
		receipts := receiptSet{}

		for _, r := range rows {
			if isDeleted[r.eventID] {
				receipts.add(r.receipts)
			}
		}

		return p.markPruned(ctx, tx, receipts)
	})
	if err != nil {
		return p.explainDeleteError(fmt.Errorf("delete rows of %s: %w", p.outbox.Table, err))
	}

	p.countDeleted(int64(len(deleted)))

	return p.noteDeleted(ctx, part, deleted)
}

// receiptSet has the IDs of some receipts.
type receiptSet map[int64]bool

func (s receiptSet) add(ids []int64) {
	for _, id := range ids {
		s[id] = true
	}
}

// markPruned must commit together with the deletion. A row that is gone although its receipt has no
// such mark looks as if the application had deleted it.
func (p *pruner) markPruned(ctx context.Context, tx pgx.Tx, receipts receiptSet) error {
	if len(receipts) == 0 {
		return nil
	}

	ids := slices.Sorted(maps.Keys(receipts))
	p.lastPrunedID = max(p.lastPrunedID, ids[len(ids)-1])

	return ledger.New(tx, p.outbox).Pruning.MarkPruned(ctx, ids)
}

func (p *pruner) countDeleted(rows int64) {
	p.result.Deleted += rows
	if p.Archive != nil && !p.DryRun {
		p.result.Archived += rows
	}

	p.progress.SetDone(p.result.Deleted)
}

// explainDeleteError classifies a deletion that a publication or a foreign key prevents.
func (p *pruner) explainDeleteError(err error) error {
	switch pg.SQLState(err) {
	case pgerrcode.ObjectNotInPrerequisiteState:
		return fault.NewOperator(fault.CodeTableIdentity, "", rules.ReplicaIdentityFix(p.outbox.Table), err)
	case pgerrcode.ForeignKeyViolation, pgerrcode.RestrictViolation:
		return fault.NewOperator(fault.CodeTableForeignKey, "", "delete the referencing rows first, or have the owner drop that foreign key", err)
	default:
		return err
	}
}
