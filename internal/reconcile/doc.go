// Package reconcile compares the outbox table with the receipts, the slot and the stream, and has
// missing events published again.
//
// [Auditor] and [Wait] detect a gap: rows that have no receipt and that the slot will not deliver.
// [Recover] closes it. [Verify] also reads the stream, so it finds messages that were deleted after
// delivery. [Prover] decides which rows are safe to delete, and [Replay] repeats selected rows.
// [Backfill] decides which of the rows that predate the outbox are published at all.
//
// Nothing here publishes. Rows are queued through the replay table, and the leader publishes them.
//
// A comparison first selects candidates, the rows that might be missing, and then rules out those
// that are in the stream, in the slot, in a receipt or among the dead letters. Placeholders in its
// statements, such as {outbox}, are described at [outboxtable.Table.SQL].
//
// A comparison leaves temporary tables, settings and an advisory lock in its session, so each call
// needs a connection of its own.
package reconcile
