package prune

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// A table can have several outboxes, say one per stream. A row that the pruned outbox has delivered
// may still wait in another, whose forwarders are down. This file asks their ledgers before a row is
// deleted.

// consultOthers lets each other outbox that would publish some of the rows veto their deletion.
func (p *pruner) consultOthers(ctx context.Context, part *part, rows []*row) error {
	if len(rows) == 0 {
		return nil
	}

	others, err := p.otherRoutes(ctx)
	if err != nil {
		return err
	}

	for _, other := range others {
		if err := p.consult(ctx, other, part, rows); err != nil {
			return noProofError(other.outbox, err)
		}
	}

	return nil
}

// otherRoutes returns the other outboxes that share rows with the pruned one. It reads them anew for each page,
// because one may be set up during a run.
func (p *pruner) otherRoutes(ctx context.Context) ([]*route, error) {
	others, err := definition.Others(ctx, p.conn, p.own.outbox)
	if err != nil || len(others) == 0 {
		return nil, err
	}

	relatives, err := catalog.ReadRelatives(ctx, p.conn, p.own.outbox.Table)
	if err != nil {
		return nil, err
	}

	var routes []*route

	for _, other := range others {
		if !slices.Contains(relatives, other.Table) {
			if err := p.refuseRenamed(ctx, other, relatives); err != nil {
				return nil, err
			}

			continue
		}

		// Setup refuses such an outbox, so its definition was written by hand, by any role that can
		// create a schema. If its ledger is a view that calls a function, reading it would run that
		// role's code with our privileges.
		if other.StateSchema != p.own.outbox.StateSchema {
			message := fmt.Sprintf("schema %s defines an outbox %s for the same rows, but the outboxes of one table share their state schema",
				other.StateSchema, other.Slot)

			return nil, fault.NewOperator(fault.CodeDefinitionInvalid, message, "have the owner of that schema remove the outbox", nil)
		}

		if other.Unreadable != nil {
			return nil, noProofError(other, other.Unreadable)
		}

		if p.routes[other.Source] == nil {
			if _, err := p.addRoute(ctx, other); err != nil {
				return nil, noProofError(other, err)
			}
		}

		routes = append(routes, p.routes[other.Source])
	}

	return routes, nil
}

// refuseRenamed fails if another outbox shares the rows, but still has a former name of their table.
func (p *pruner) refuseRenamed(ctx context.Context, other definition.Outbox, relatives []decode.TableName) error {
	if other.StateSchema != p.own.outbox.StateSchema {
		return nil
	}

	renamed, err := catalog.ReadRenamedTable(ctx, p.conn, other)
	if renamed == nil || !slices.Contains(relatives, renamed.Name) {
		return err
	}

	return noProofError(other, fault.NewOperator(fault.CodeTableMissing, "its table has been renamed", "", nil))
}

// noProofError keeps a failure of another outbox from being taken for one of the pruned outbox.
func noProofError(other definition.Outbox, err error) error {
	failure := *fault.Classify(err)
	failure.What = fmt.Sprintf("outbox %s publishes the same rows, and their delivery cannot be proven: %s", other.Slot, &failure)
	failure.Hint = other.Command("status")

	return &failure
}

// consult lowers the fate of each row to the one that it has in another outbox. That may know the row by another
// event ID, or not publish it at all, as with a shard. Its ledger is not read then.
func (p *pruner) consult(ctx context.Context, other *route, part *part, rows []*row) error {
	translated, err := p.translate(ctx, other, part, eventIDsOf(rows))
	if err != nil || len(translated) == 0 {
		return err
	}

	// aliases[i] is originals[i] as the other outbox knows it.
	var aliases, originals []*row

	for _, r := range rows {
		for _, id := range translated[r.eventID] {
			aliases = append(aliases, &row{eventID: id, hasTime: r.hasTime})
			originals = append(originals, r)
		}
	}

	if err := p.readUntilDecided(ctx, other, aliases); err != nil {
		return err
	}

	for i, alias := range aliases {
		r := originals[i]
		r.fate = min(r.fate, alias.fate)
		r.receipts = append(r.receipts, alias.receipts...)

		if alias.fate == keep {
			p.referTo(other)
		}
	}

	return nil
}

// referTo makes the hint name the outbox that has kept a row. It names the pruned one by default.
func (p *pruner) referTo(keeper *route) {
	if keeper != p.own {
		p.result.Hint = keeper.outbox.Command("verify") + " # that outbox publishes the same rows"
	}
}

// translateSQL finds rows by the pruned outbox's event IDs $1, and returns each with its event ID in
// the other outbox, which may use another column. OFFSET 0 keeps the planner from turning the lookups
// into a scan.
const translateSQL = `
	SELECT wanted.id, {event_id}
	FROM unnest($1::text[]) wanted (id),
	     LATERAL (
			SELECT * FROM {outbox} o WHERE o.{pruned_column} = wanted.id::{pruned_type} AND {bounds} AND {row_filter} OFFSET 0
	     ) o`

// translate returns the event IDs that some rows have in another outbox, if that publishes them.
func (p *pruner) translate(ctx context.Context, other *route, part *part, eventIDs []string) (map[string][]string, error) {
	statement := other.table.SQL(translateSQL,
		"{pruned_column}", p.own.table.SQL("{id_column}"), "{pruned_type}", p.own.table.SQL("{id_type}"), "{bounds}", part.bounds)

	var id, otherID string

	translated := map[string][]string{}

	rows, _ := p.conn.Query(ctx, statement, eventIDs) // ForEachRow returns the error.
	_, err := pgx.ForEachRow(rows, []any{&id, &otherID}, func() error {
		translated[id] = append(translated[id], otherID)
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("look up rows of %s: %w", other.outbox.Table, err)
	}

	return translated, nil
}

// readUntilDecided evaluates rows by the ledger of another outbox, and reads only as much more of it as they
// require. Both outboxes have published them in about the same order, so both walks keep pace.
func (p *pruner) readUntilDecided(ctx context.Context, other *route, rows []*row) error {
	if err := p.openOther(ctx, other); err != nil {
		return err
	}
	if err := other.refresh(ctx, len(rows)); err != nil {
		return err
	}

	isUnproven := func(r *row) bool { return r.fate != remove && !r.isNeeded }
	isUnnamed := func(r *row) bool { return r.verdict == ledger.Unnamed && !r.isNeeded }

	stages := []struct {
		cursor      *ledger.Cursor
		isUndecided func(*row) bool
	}{
		{other.cursors.Old, isUnproven},
		{other.cursors.YoungSkipped, isUnproven},

		// Young receipts prove nothing. But a row that one of them names only has to wait, and is not reported as kept.
		{other.cursors.Young, isUnnamed},
	}

	if err := other.evaluate(ctx, rows); err != nil {
		return err
	}

	for _, stage := range stages {
		for slices.ContainsFunc(rows, stage.isUndecided) {
			page, err := stage.cursor.Next(ctx)
			if err != nil {
				return err
			}
			if page.IsEmpty() {
				break
			}

			if err := p.proveAll(ctx, other, page); err != nil {
				return err
			}

			isNamed := setOf(page.EventIDs())
			named := filter(rows, func(r *row) bool { return isNamed[r.eventID] })

			if err := other.evaluate(ctx, named); err != nil {
				return err
			}
		}
	}

	return nil
}

// openOther refuses a ledger that does not describe these rows. After a restore or a replacement of the table,
// one outbox may have been recovered while another has not.
func (p *pruner) openOther(ctx context.Context, other *route) error {
	if other.cursors != nil {
		return nil
	}

	if err := reconcile.CheckIdentity(ctx, p.conn, other.stream, other.outbox, reconcile.IdentityOptions{}); err != nil {
		return err
	}
	if err := reconcile.WaitForAdoption(ctx, p.conn, other.outbox); err != nil {
		return err
	}

	return other.open(ctx, p.Options)
}

// proveAll proves a page for all rows that it names, because a later page of the pruned outbox may ask for them.
func (p *pruner) proveAll(ctx context.Context, other *route, page ledger.Page) error {
	// Reading a message in vain is cheaper than looking for its row in every partition.
	if p.hasTimePartitions() {
		return other.prove(ctx, page, setOf(page.EventIDs()))
	}

	hasRow, err := other.table.Existing(ctx, p.conn, page.EventIDs())
	if err != nil {
		return err
	}

	return other.prove(ctx, page, hasRow)
}
