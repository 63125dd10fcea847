// Package show answers "where is this event?". It combines the outbox table, the ledger, the dead letters, the
// slot and the stream, and changes none of them.
package show
