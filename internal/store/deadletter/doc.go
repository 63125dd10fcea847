// Package deadletter owns the table of events that cannot be published.
//
// The leader stores a dead letter before it confirms the event's LSN (store.go). The dead letter is
// then open (read.go) until an operator resolves it (resolve.go), by discarding it or by having it
// published after all (retry.go). From then on, the ledger says what has become of the event, so
// resolved dead letters can be deleted.
//
// All outboxes of a schema share the table, and each function sees only the rows of one source. The
// column source has the form "<system identifier>/<name>". Most statements compare only the name,
// with split_part(source, '/', 2), because a major upgrade changes the system identifier.
//
// The column event is a copy of the row: a JSON object with the text of each mapped column, such as
// {"id": "42", "payload": "..."}. A column that was NULL has no key. A JSON null stands for a
// payload that was too large to copy.
package deadletter
