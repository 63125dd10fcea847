// Package receipt records in PostgreSQL what JetStream has acknowledged. An outbox row counts as
// delivered only if a receipt names it.
//
// Nothing else proves delivery. The slot's position does not, because other programs advance and
// recreate slots. An acknowledgement does not, because JetStream sends it before calling fsync. Nor
// does a missing message prove a loss, because retention removes messages on purpose.
//
// The receipts of a source form a numbered log. Each one names some events and ends in a [Mark],
// the source's newest message at that time. The leader extends the log through a [Recorder].
// [Compare] finds the newest receipt that the stream still agrees with. [Ledger.Rewind] declares
// the later ones void, and the leader then republishes their events from the outbox table.
//
// A receipt can only be appended directly after the one that its writer has seen. That fences off
// a former leader without any lock.
package receipt
