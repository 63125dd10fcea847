package rules

import (
	"cmp"
	"context"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// Run inspects the outbox in PostgreSQL and returns the findings of [Installation].
func Run(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (Findings, error) {
	inst, err := catalog.Inspect(ctx, conn, outbox)
	if err != nil {
		return nil, err
	}

	return Installation(inst), nil
}

// Installation reports what would stop or lose events in PostgreSQL. It performs no I/O, and
// returns no findings for a healthy installation.
func Installation(inst *catalog.Installation) Findings {
	return append(WithoutSlot(inst), Slot(inst)...)
}

// WithoutSlot is like [Installation], but does not check the slot, as for "setup --no-slot".
func WithoutSlot(inst *catalog.Installation) Findings {
	var fs Findings

	fs.checkServer(inst.Server)
	fs.checkTable(inst)
	fs.checkPublication(inst)
	fs = append(fs, Schema(inst.Schema, inst.Outbox.Command("migrate up"))...)
	fs.checkDeadLetterPrivileges(inst)
	fs.checkReceiptPrivileges(inst)
	fs.checkArchive(inst)

	return fs
}

// Mapping reports where the definition does not fit the table, or needs a column that is not published.
func Mapping(inst *catalog.Installation) Findings {
	var fs Findings

	fs.checkTable(inst)

	if inst.Table != nil && inst.Publication != nil {
		fs.checkRequiredColumnsPublished(inst)
	}

	return fs
}

// Deliverable returns an error unless the slot will deliver what is inserted into the outbox.
func Deliverable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	inst, err := catalog.Inspect(ctx, conn, outbox)
	if err != nil {
		return err
	}

	err = cmp.Or(WithoutSlot(inst).For(Repair).Fault(), Slot(inst).Fault())
	if fault.NeedsNewSlot(err) {
		return explainMissingStandby(ctx, conn, err)
	}

	return err
}

// Recoverable is like [Deliverable], but accepts a slot that the recover command would create or replace.
func Recoverable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	findings, err := Run(ctx, conn, outbox)
	if err != nil {
		return err
	}

	return findings.For(Repair).Fault()
}

// listAlternatives returns the end of a message that lists alternatives, if there are any.
func listAlternatives(label string, names []string) string {
	if len(names) == 0 {
		return ""
	}

	return "; " + label + ": " + strings.Join(names, ", ")
}
