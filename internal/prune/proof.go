package prune

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// route is an outbox that publishes rows of the pruned table. A row may be deleted only if every route
// that would publish it has proof of its delivery.
type route struct {
	outbox config.Outbox
	table  outboxtable.Table
	ledger receipt.Ledger
	stream reconcile.Stream
}

func (p *pruner) newRoute(ctx context.Context, outbox config.Outbox) (route, error) {
	table, err := outboxtable.Describe(ctx, p.conn, outbox)

	return route{outbox: outbox, table: table, ledger: receipt.NewLedger(p.conn, outbox), stream: p.streams(outbox.Stream)}, err
}

// otherRoutes returns the other outboxes that share rows with the pruned one.
func (p *pruner) otherRoutes(ctx context.Context) ([]route, error) {
	others, err := definition.Others(ctx, p.conn, p.outbox)
	if err != nil || len(others) == 0 {
		return nil, err
	}

	relatives, err := catalog.ReadRelatives(ctx, p.conn, p.outbox.Table)
	if err != nil {
		return nil, err
	}

	var routes []route

	for _, other := range others {
		if !slices.Contains(relatives, other.Table) {
			continue
		}

		// Setup refuses such an outbox, so anyone may have planted it, and its ledger could run their code.
		if other.StateSchema != p.outbox.StateSchema {
			message := fmt.Sprintf("schema %s defines an outbox %s for the same rows, but the outboxes of one table share their state schema",
				other.StateSchema, other.Slot)

			return nil, fault.NewOperator(fault.CodeDefinitionInvalid, message, "have the owner of that schema remove the outbox", nil)
		}

		r, err := p.newRoute(ctx, other)
		if err != nil {
			return nil, noProofError(other, err)
		}
		routes = append(routes, r)
	}

	return routes, nil
}

// noProofError keeps a failure of another outbox from being taken for one of the pruned outbox.
func noProofError(other config.Outbox, err error) error {
	failure := *fault.Classify(err)
	failure.What = fmt.Sprintf("outbox %s publishes the same rows, and their delivery cannot be proven: %s", other.Slot, &failure)
	failure.Hint = other.Command("status")

	return &failure
}

// prove lists those of some old rows that are safe to delete.
func (p *pruner) prove(ctx context.Context, eventIDs []string) error {
	if len(eventIDs) == 0 {
		return nil
	}

	proof, err := p.proveOn(ctx, p.route, eventIDs)
	if err != nil {
		return err
	}

	others, err := p.otherRoutes(ctx)
	if err != nil {
		return err
	}

	// Each ledger has to learn that its rows are pruned before they are, or it would suspect a loss.
	proofs := []receipt.Proof{proof}
	safe := slices.Clone(proof.Safe)

	for _, other := range others {
		if safe, proof, err = p.narrow(ctx, other, safe); err != nil {
			return noProofError(other.outbox, err)
		}
		proofs = append(proofs, proof)
	}

	if !p.DryRun && len(safe) > 0 {
		for i, r := range append([]route{p.route}, others...) {
			if err := r.ledger.MarkPruned(ctx, proofs[i]); err != nil {
				return err
			}
		}

		if err := p.listPrunable(ctx, safe); err != nil {
			return err
		}
	}

	p.oldRows += int64(len(eventIDs))
	p.safeRows += int64(len(safe))
	p.progress.SetDone(p.oldRows)

	return nil
}

// narrow removes the rows that another outbox would publish, and has no proof for.
func (p *pruner) narrow(ctx context.Context, other route, eventIDs []string) ([]string, receipt.Proof, error) {
	translated, err := other.table.Translate(ctx, p.conn, p.table, eventIDs)
	if err != nil || len(translated) == 0 {
		return eventIDs, receipt.Proof{}, err
	}

	proof, err := p.proveOn(ctx, other, slices.Concat(slices.Collect(maps.Values(translated))...))
	if err != nil {
		return nil, proof, err
	}

	proven := make(map[string]bool, len(proof.Safe))
	for _, id := range proof.Safe {
		proven[id] = true
	}

	isUnproven := func(id string) bool { return !proven[id] }
	mustKeep := func(id string) bool { return slices.ContainsFunc(translated[id], isUnproven) }

	if slices.ContainsFunc(eventIDs, mustKeep) {
		p.result.Hint = other.outbox.Command("verify") + " # that outbox publishes the same rows"
	}

	return slices.DeleteFunc(eventIDs, mustKeep), proof, nil
}

func (p *pruner) proveOn(ctx context.Context, r route, eventIDs []string) (receipt.Proof, error) {
	// This matters only for a retention of seconds, and only decides whether a row goes now or next time.
	if p.oldRows == 0 {
		if err := reconcile.WaitForReceipts(ctx, p.conn, r.outbox); err != nil {
			return receipt.Proof{}, err
		}
	}

	proof, err := r.ledger.Prove(ctx, r.stream, eventIDs, min(receipt.SyncPeriod, p.Retention))
	p.result.recent += int64(proof.Recent)

	return proof, err
}
