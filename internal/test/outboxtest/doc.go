// Package outboxtest provides an outbox in a real PostgreSQL database, with stand-ins for the
// forwarder and the stream. It serves tests that control exactly what has been delivered.
package outboxtest
