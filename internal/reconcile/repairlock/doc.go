// Package repairlock answers one question: who may repair an outbox now, and who is in the way?
//
// If two commands compared the table with the ledger at once, both would find the same undelivered rows and have them
// published. So whoever is going to act on a comparison holds an advisory lock, of which each slot has one. A repair
// takes it first, with [Acquire]. The audit takes it only as it commits, with [TryInTransaction].
//
// Any role can hold that lock, or keep open a transaction for which a new slot waits. A [Blocker] names such a session.
package repairlock
