// Package check finds what would stop, delay or lose events, and suggests a fix for each finding.
//
// All commands share its rules. [Installation] checks a snapshot of the PostgreSQL catalog, and is
// cheap enough to be repeated while a forwarder runs. [All] adds NATS, the receipts, the
// standby servers, and advice about future risks. It also runs each [Rehearsal] in a transaction
// that it rolls back. Nothing in this package changes either server.
package check
