// Package reconcile compares the outbox table with the ledger, the slot and the stream, and has the
// leader publish what is missing.
//
// [Auditor] and [Wait] detect a gap: rows that are not accounted for and that the slot will not deliver.
// [Recover] closes it, and [CreateSlot] keeps a new slot from leaving one. [Verify] also reads the
// stream, so it finds messages that were deleted after delivery. [Replay] and [Retry] repeat selected
// events, and [Backfill] decides which of the rows that predate the outbox are published at all.
//
// Nothing here publishes, reads a payload or blocks a producer. Commands name event IDs in requests,
// and the leader reads the rows.
//
// # A comparison
//
// A comparison works by elimination: rows become candidates, and each kind of evidence rules some of them
// out. Each step is a type, which the step before it returns, so they cannot be taken in another order:
//
//	baseline    the state of the ledger, before any row is read
//	selection   the rows that might be missing
//	examined    the same, after the slot has passed them or has been read
//	missingRows the rows that no evidence has ruled out; it commits a decision about them
//
// The candidates are in one temporary table, which each step narrows. A step is therefore used up once the
// next one has been taken. Placeholders in the statements, such as {outbox}, are described at
// [outboxtable.Table.SQL].
//
// A comparison leaves temporary tables, settings and an advisory lock in its session, so each call
// needs a connection of its own.
//
// # Terms
//
// The recent rows are those after the audit's cursor, which no audit has cleared yet: with the cursor at ID
// 5000, the rows from 5001 on. Without a cursor, every row is recent.
//
// The reported gap is the one that an earlier comparison has stored, and that waits for an operator.
//
// A barrier is an empty message that a comparison writes to the WAL. Once the slot has passed it, the slot has
// delivered whatever it is going to deliver of the earlier commits.
//
// # Reading order
//
// The steps of a comparison:
//
//	workspace.go   what all steps share, and the baseline; with lock.go
//	selection.go   with scope.go and candidates.go
//	examined.go    with slot.go and readback.go, which read the slot and the stream
//	missingrows.go with decision.go
//
// Their users, from the simplest on:
//
//	recover.go     closes a gap; accept.go gives it up, and backfill.go decides about the first one
//	create.go      creates a slot; undecodable.go says when the former one may go
//	audit.go       with pass.go, auditcursor.go and deletion.go; recent.go runs as a session starts
//	wait.go        uses a pass too; undelivered.go only counts
//	verify.go      searches the whole stream, with verify_search.go and order.go
//
// When the receipts may be those of other rows:
//
//	identity.go    recognizes a restored database, from what identity_read.go collects
//	restored.go    puts it back into service; reusedids.go covers the restores that go unrecognized
//	replaced.go    switches to a table that has replaced the former one
//
// replay.go, retry.go and discard.go need no comparison, and write through request.go. join.go runs the
// statements that may take minutes.
package reconcile
