// Package status builds the [Document] that describes the health of an outbox. The status command,
// the status page, /status, /readyz and the metrics all render this document, so they agree with
// each other.
//
// A [Reader] queries PostgreSQL and NATS and needs no running forwarder. A [Monitor] polls a Reader
// from inside a forwarder and adds that forwarder's own state. In both cases, diagnose.go then
// determines what is wrong, and verdict.go puts it into words.
package status
