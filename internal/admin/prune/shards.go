package prune

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// A row belongs to one outbox, but setup cannot tell whether the row filters of shards overlap, and they can be
// altered later. Our receipts say nothing about another outbox, so a row that two outboxes publish is never deleted.

// keepShared keeps the rows that another outbox publishes too. It reads the definitions anew for each page,
// because a shard may be set up during a run.
func (p *pruner) keepShared(ctx context.Context, part *part, rows []*row) error {
	if len(rows) == 0 {
		return nil
	}

	others, err := catalog.ReadOtherOutboxesOf(ctx, p.conn, p.outbox.Table, p.outbox)
	if err != nil {
		return err
	}

	for _, other := range others {
		isShared, err := p.findShared(ctx, other, part, eventIDsOf(rows))
		if err != nil {
			return err
		}

		for _, r := range rows {
			if isShared[r.eventID] {
				r.action = keep
			}
		}

		if len(isShared) > 0 {
			p.result.Hint = "outbox " + other.Slot + " publishes the same rows: give both row filters that do not overlap, or uninstall one"
		}
	}

	return nil
}

// sharedSQL returns those of the pruned outbox's events $1 whose rows another outbox publishes. OFFSET 0
// keeps the planner from turning the lookups into a scan.
const sharedSQL = `
	SELECT wanted.id
	FROM unnest($1::text[]) wanted (id),
	     LATERAL (
			SELECT FROM {outbox} o WHERE o.{pruned_column} = wanted.id::{pruned_type} AND {bounds} AND {row_filter} OFFSET 0
	     ) o`

func (p *pruner) findShared(ctx context.Context, other definition.Outbox, part *part, eventIDs []string) (map[string]bool, error) {
	// Setup never puts a shard into another state schema. Any role that can create a schema could have written
	// this definition, in order to have its SQL run with our privileges.
	if other.StateSchema != p.outbox.StateSchema {
		message := fmt.Sprintf("schema %s defines an outbox %s for the same rows", other.StateSchema, other.Slot)

		return nil, fault.NewOperator(fault.CodeDefinitionInvalid, message, "have the owner of that schema remove the outbox", nil)
	}

	if other.Unreadable != nil {
		return nil, other.Unreadable
	}

	table, err := outboxtable.Describe(ctx, p.conn, other)
	if err != nil {
		return nil, err
	}

	statement := table.SQL(sharedSQL,
		"{pruned_column}", p.table.SQL("{id_column}"), "{pruned_type}", p.table.SQL("{id_type}"), "{bounds}", part.bounds)
	rows, _ := p.conn.Query(ctx, statement, eventIDs) // CollectRows returns the error.

	shared, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return nil, fmt.Errorf("look up rows of outbox %s: %w", other.Slot, err)
	}

	return setOf(shared), nil
}
