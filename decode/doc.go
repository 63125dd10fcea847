// Package decode turns the messages of PostgreSQL's pgoutput plugin into outbox events. It performs
// no I/O and reads no clock.
//
// Create a [Decoder] for each replication connection and pass it every message. It guarantees that:
//   - a row is read with the columns that its table had when it was inserted;
//   - a value is the text that PostgreSQL sent, except for the padding of char(n);
//   - an [Event] owns its bytes;
//   - no input causes a panic or a disproportionate allocation.
//
// The package has its own parser instead of using pglogrepl.Parse, because it runs for every event:
// a row takes 2 allocations instead of 29, and was measured to decode about 2.5 times faster. The
// tests fuzz the parser and compare its results with those of pglogrepl.
//
// Message formats (protocol version 1, text values):
// https://www.postgresql.org/docs/current/protocol-logicalrep-message-formats.html
//
// # Stability
//
// This package is not part of the stable API, and may change in any release. It is a stage of
// outbox-cdc's own forwarder, and is public for those who build a similar one and pin a version.
// To forward an outbox from a Go program, use package relay.
package decode
