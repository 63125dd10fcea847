// Package wire holds the rules of NATS that an event has to keep, and what the
// forwarder reserves for itself: which subjects and header names a row may ask for.
//
// It owns these rules for both ends, so that what package outbox accepts is what package
// sink publishes. It is pure, imports the standard library alone, and knows neither
// events nor connections.
package wire
