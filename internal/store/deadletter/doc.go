// Package deadletter owns the table of events that cannot be published, and of the events that these
// hold back.
//
// The leader stores a dead letter before it confirms the event's LSN (store.go). While that is open
// (read.go), the later events of its aggregate are stored in the same way, as held (hold.go). An operator
// discards the dead letter or queues it for a retry (resolve.go). The leader then releases the whole
// aggregate, from the rows or from their copies (retry.go).
//
// A row stays open until its event has a receipt, a new dead letter or an incident, or is discarded. From
// then on, the ledger says what has become of the event, and retention removes the copy (see [Prune]).
//
// All outboxes of a schema share the table, and each function sees only the rows of one source. The
// column source has the form "<system identifier>/<name>". Most statements compare only the name,
// with split_part(source, '/', 2), because a major upgrade changes the system identifier.
//
// The column event is a copy of the row: a JSON object with the text of each mapped column, such as
// {"id": "42", "payload": "..."}. A column that was NULL has no key. A JSON null stands for a
// payload that was too large to copy.
package deadletter
