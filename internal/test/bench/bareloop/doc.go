// Command bareloop is the reference for make bench: the least work that carries changes from a
// replication slot to JetStream with pgx and nats.go.
//
// It reads the slot and publication "outbox" and inspects only the type of each message. For each
// row it publishes a prepared message, with at most 4,096 messages or 32 MiB unacknowledged. With
// -batches it sends one fast batch at a time, with the headers that enforce order. It never
// confirms an LSN, and any error is fatal.
package main
