// Package ledger owns the ledger: the record in PostgreSQL of what has become of each event. An
// outbox row counts as delivered only if a receipt names it.
//
// Nothing else proves delivery. The slot's position does not, because other programs advance and
// recreate slots. An acknowledgement does not, because JetStream sends it before calling fsync. Nor
// does a missing message prove a loss, because retention removes messages on purpose.
//
// A receipt names some events and has one [State]:
//
//	state     written by                                 until
//	stored    the leader, after the acknowledgement      a rollback makes it owed, or its rows are gone
//	owed      a command, or the leader after a rollback  the leader has published the events
//	skipped   the backfill, or an operator               its rows are gone
//	lost      whoever finds that a needed row is gone    forever; an incident until it is accepted
//	orphaned  the leader, after a failover               forever; an incident until it is accepted
//
// The leader's receipts form a numbered log, which it extends through a [Recorder]. Each ends in a
// [Mark], the source's newest message at that time. A receipt can only be appended directly after the
// one that its writer has seen, and on its writer's timeline. That fences off a former leader.
//
// # Reading order
//
//	evidence.go      the definitions of settled, present and safe to delete
//	compare.go       whether the stream still has what it acknowledged
//	owed.go          how an event is published again
//	incident.go      lost and orphaned events
//	source.go        the phase of setup, and the state of the audit
//	interruption.go  whether the slot may have skipped rows
//	table.go         which table the receipts hold for
//	deletion.go      whether others delete rows
//	gap.go           rows that wait for an operator
//	report.go        what forwarders report about themselves and about failovers
//	find.go          what the ledger says about single events
//
// No other package interprets the tables outbox_receipt, outbox_gap and outbox_source. Statements
// that run periodically read a bounded page, however long the history is. For a comparison with the
// outbox table, this package supplies queries as [IDs], and PostgreSQL does the join.
package ledger
