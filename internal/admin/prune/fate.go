package prune

import "github.com/outbox-cdc/outbox-cdc/internal/store/ledger"

// This file decides which rows prune may delete. A row has to be due, proven delivered, and not
// needed. The ledger gives the verdict on each receipt: see
// [ledger.Verdict].

// fate is what becomes of a row in this run.
type fate uint8

const (
	// keep means that the row is needed or unproven, which is worth a warning.
	keep fate = iota

	// wait means that a receipt is not old enough yet.
	wait

	// remove means that the row may be deleted.
	remove
)

// fateOf returns the fate of a due row.
func fateOf(r *row) fate {
	switch {
	case r.isNeeded:
		// A replay, for instance, reads the row again although it has been delivered before.
		return keep
	case r.isProven():
		return remove
	case r.verdict >= ledger.TooYoung:
		return wait
	default:
		// The row may be the only copy of its event.
		return keep
	}
}

// isProven reports whether the receipts allow the deletion. A row that a backfill has skipped today
// has a young receipt, but can go if its own time shows that it is old.
func (r *row) isProven() bool {
	return r.verdict == ledger.Proven || r.verdict == ledger.ProvenIfDated && r.hasTime
}
