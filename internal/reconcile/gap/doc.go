// Package gap answers one question: which rows of the outbox table are undelivered, and will stay so unless someone
// acts? Those rows are a gap.
//
// A comparison works by elimination: rows become candidates, and each kind of evidence rules some of them out. Each step
// is a type, which the step before it returns, so they cannot be taken in another order:
//
//	Workspace  a connection that is prepared for comparisons
//	Baseline   the state of the ledger, before any row is read
//	Selection  the rows that have no receipt                         4 5 6 7 8
//	Examined   the same, once it is known what the slot holds        4 5 6 7 8, of which 7 and 8 are in the slot
//	Rows       the rows that no evidence has ruled out               4 5 6
//
// The caller then commits a [Decision], which has the rows of the gap published, given up, or reported to an operator.
// Nothing here publishes, reads a payload or blocks a producer.
//
// The candidates are in a temporary table that only this package touches. Each step narrows that table, and is
// therefore used up once the next one has been taken. Placeholders in the statements, such as {outbox}, are described at
// [outboxtable.Table.SQL].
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
