// Package stream contains the uses of JetStream other than publishing: creating and inspecting
// streams, reading stored messages back, and loading contexts of the nats CLI.
//
// It never modifies an existing stream or acknowledges a message. Requests have the timeout and the
// errors of [sink.Client].
package stream
