// Command bareloop is the yardstick of make bench: it carries changes from a replication slot to JetStream
// with pgx and nats.go as they come.
//
// It receives from the slot and looks at nothing but the type of each message. For each row it publishes a prepared
// message with nats.go, at most 4096 of them unacknowledged. With -stream they go in fast batches, one batch at a time,
// with the headers that keep the order. It confirms no position and survives no error.
package main
