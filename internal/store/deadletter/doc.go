// Package deadletter owns the table of events that cannot be published.
//
// The leader stores a dead letter before it confirms the event's LSN. The dead letter is then open
// until an operator resolves it. From then on, the ledger says what has become of the event, so resolved
// dead letters can be deleted.
//
// All outboxes of a schema share the table. Each function sees only the rows of one source.
package deadletter
