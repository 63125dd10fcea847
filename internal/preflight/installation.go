package preflight

import (
	"context"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/slot"
)

// Run inspects the outbox in PostgreSQL and returns the findings of [Installation].
func Run(ctx context.Context, conn *pg.Conn, outbox config.Outbox) (Findings, error) {
	inst, err := catalog.Inspect(ctx, conn, outbox)
	if err != nil {
		return nil, err
	}

	return Installation(inst), nil
}

// Installation reports what would stop or lose events in PostgreSQL. It performs no I/O, and
// returns no findings for a healthy installation.
func Installation(inst *catalog.Installation) Findings {
	var fs Findings

	fs.checkServer(inst.Server)
	fs.checkTable(inst)
	fs.checkPublication(inst)
	fs = append(fs, Schema(inst.Schema, inst.Outbox.Command("migrate up"), LevelWarn)...)
	fs.checkSlot(inst)
	fs.checkDeadLetterTable(inst)
	fs.checkReceiptPrivileges(inst)

	return fs
}

// Deliverable returns an error unless the slot will deliver what is inserted into the outbox.
func Deliverable(ctx context.Context, conn *pg.Conn, outbox config.Outbox) error {
	inst, err := catalog.Inspect(ctx, conn, outbox)
	if err != nil {
		return err
	}

	if err := SlotFault(inst); err != nil {
		return err
	}

	return routeFault(inst)
}

// Recoverable is like [Deliverable], but accepts a slot that recover would create or replace.
func Recoverable(ctx context.Context, conn *pg.Conn, outbox config.Outbox) error {
	inst, err := catalog.Inspect(ctx, conn, outbox)
	if err != nil {
		return err
	}

	if inst.Slot.Health() == slot.Foreign {
		return SlotFault(inst)
	}

	return routeFault(inst)
}

// routeFault returns an error if even a healthy slot would miss new rows.
func routeFault(inst *catalog.Installation) error {
	fs := Installation(inst)
	obstacles := slices.Concat(fs.About(fault.ComponentServer), fs.filter(hidesRows), fs.About(fault.ComponentSchema))

	return obstacles.Fault()
}

// hidesRows reports whether a finding is of a kind that keeps new rows out of the slot.
func hidesRows(f Finding) bool {
	bypassesPublication := f.Code == fault.CodeTableUnlogged || f.Code == fault.CodeTableInherited

	return bypassesPublication || f.Code.Component() == fault.ComponentPublication
}

// suggest returns the end of a message that lists alternatives, if there are any.
func suggest(label string, names []string) string {
	if len(names) == 0 {
		return ""
	}

	return "; " + label + ": " + strings.Join(names, ", ")
}
