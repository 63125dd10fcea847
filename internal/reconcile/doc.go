// Package reconcile compares the outbox table with the ledger, the slot and the stream, and has the
// leader publish what is missing.
//
// [Auditor] and [Wait] detect a gap: rows that are not settled and that the slot will not deliver.
// [Recover] closes it, and [CreateSlot] keeps a new slot from leaving one. [Verify] also reads the
// stream, so it finds messages that were deleted after delivery. [Replay] and [Retry] repeat selected
// events, and [Backfill] decides which of the rows that predate the outbox are published at all.
//
// Nothing here publishes, reads a payload or blocks a producer. Commands name event IDs in owed receipts,
// and the leader reads the rows.
//
// A comparison first selects candidates, the rows that might be missing. It then rules out those that
// are in the slot, the stream or the ledger, and records a decision about the rest. Placeholders in its
// statements, such as {outbox}, are described at [outboxtable.Table.SQL].
//
// A comparison leaves temporary tables, settings and an advisory lock in its session, so each call
// needs a connection of its own.
package reconcile
