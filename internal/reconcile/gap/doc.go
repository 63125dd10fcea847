// Package gap answers one question: which rows of the outbox table are undelivered, and will stay so unless someone
// acts? Those rows are a gap.
//
// A comparison works by elimination: rows become candidates, and each kind of evidence rules some of them out.
//
//	the rows that have no receipt      4 5 6 7 8
//	the events that the slot holds           7 8
//	the gap                            4 5 6
//
// A caller takes these steps:
//
//  1. Read the [Baseline] with [Begin], or with [OpenExclusive] and [Workspace.Begin] for a repair.
//  2. Get the [Rows] of the gap from [Baseline.Find], or from the variant for a backfill, a new slot, a
//     new leader or an audit.
//  3. Have [Decide] say which of them are published and which are reported, or build an operator's [Decision].
//  4. Write that to the ledger with [Rows.Commit].
//
// Nothing here publishes, reads a payload or blocks a producer. The candidates are in a temporary table that only this
// package touches. Placeholders in the statements, such as {outbox}, are described at [outboxtable.Table.SQL].
//
// # Terms
//
// The recent rows are those after the audit's cursor, which no audit has cleared yet: with the cursor at ID 5000, the
// rows from 5001 on. Without a cursor, every row is recent.
//
// The reported gap is the one that an earlier comparison has stored, and that waits for an operator.
//
// A barrier is an empty message in the WAL. Once the slot has passed it, the slot has delivered whatever it is going to
// deliver of the earlier commits.
package gap
